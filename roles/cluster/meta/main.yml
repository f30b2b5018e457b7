galaxy_info:
  role_name: cluster
  author: Neon services contributors
  description: What the inventory says about the whole cluster, for the other roles
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies: []

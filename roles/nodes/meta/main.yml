galaxy_info:
  role_name: nodes
  author: Neon services contributors
  description: What a control plane is to know of the cluster
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

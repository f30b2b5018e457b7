galaxy_info:
  role_name: remote_storage
  author: Neon services contributors
  description: Object storage that pageservers and safekeepers use
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

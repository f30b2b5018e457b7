galaxy_info:
  role_name: pageserver
  author: Neon services contributors
  description: Run pageservers
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster
  - role: remote_storage

galaxy_info:
  role_name: neon_services
  author: Neon services contributors
  description: This project on a host - user, programs, libraries
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: firewall
  author: Neon services contributors
  description: Open each port to exactly those who use it
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

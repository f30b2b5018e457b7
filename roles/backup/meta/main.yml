galaxy_info:
  role_name: backup
  author: Neon services contributors
  description: Schedule backups for stock Postgres, and their daily drill
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: postgres
  author: Neon services contributors
  description: Distribution packages of the Postgres server
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: tenants
  author: Neon services contributors
  description: Create the tenants and timelines of the inventory
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

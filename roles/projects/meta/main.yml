galaxy_info:
  role_name: projects
  author: Neon services contributors
  description: Projects, branches and endpoints of the inventory
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

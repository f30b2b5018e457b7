galaxy_info:
  role_name: mesh
  author: Neon services contributors
  description: An encrypted network between the hosts, on which alone services listen
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: tokens
  author: Neon services contributors
  description: Keys and tokens with which the parts of a cluster show each other who they are
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

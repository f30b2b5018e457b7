galaxy_info:
  role_name: shutdown
  author: Neon services contributors
  description: Keep the storage services at a shutdown until the computes have stopped
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: storage_broker
  author: Neon services contributors
  description: Run the storage broker
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: object_store
  author: Neon services contributors
  description: Run an S3 object store
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

galaxy_info:
  role_name: bucket_mirror
  author: Neon services contributors
  description: Keep a copy of the bucket at another site
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster
  - role: remote_storage

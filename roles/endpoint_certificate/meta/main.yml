galaxy_info:
  role_name: endpoint_certificate
  author: Neon services contributors
  description: The certificate of all endpoints
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

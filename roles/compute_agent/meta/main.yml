galaxy_info:
  role_name: compute_agent
  author: Neon services contributors
  description: Run the endpoints of one compute host
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

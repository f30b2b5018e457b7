galaxy_info:
  role_name: monitoring
  author: Neon services contributors
  description: Watch the cluster with Debian's Prometheus
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
dependencies:
  - role: cluster

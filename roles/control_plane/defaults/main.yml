# control_plane_password_key has no default: it is a secret, the same for all control planes, and nowhere in the bucket.
control_plane_zone: "{{ neon_zone }}"
control_plane_listen_address: "{{ cluster_listen_address }}"
control_plane_port: 1234
control_plane_remote_storage: "{{ remote_storage_control_plane }}"
# Where clients reach the proxies: the port in connection strings.
control_plane_proxy_port: "{{ cluster_topology.proxies | map(attribute='pg_port') | first | default(cluster_defaults.proxy_pg_port) }}"
# How long a pageserver or compute host may be unreachable before failover; null: 2.5 to 10 s, by the failure.
control_plane_max_offline_interval_s: null
control_plane_secondaries: true
# How much there may be, over all and of each project; compute units are those of one endpoint.
control_plane_projects_limit: 10000
control_plane_branches_limit: 1000
control_plane_max_autoscaling_limit: 56
control_plane_preload_libraries: [auto_explain, pg_cron, pg_prewarm, pg_stat_statements]
control_plane_allowed_extensions: null
# Sign-in: docs/operate/sign-in.md. Without an issuer there are only API keys.
control_plane_oidc_issuer: null
control_plane_oidc_client_id: neon
control_plane_oidc_client_secret: ""
control_plane_oidc_scopes: [openid, profile, email]
control_plane_oidc_groups_claim: groups
control_plane_oidc_admin_groups: []
control_plane_oidc_allowed_groups: []
control_plane_oidc_allowed_domains: []
control_plane_oidc_ca_certificate: ""
control_plane_console_url: >-
  https://console.{{ control_plane_zone }}{{ '' if __control_plane_https_port | int == 443 else ':' ~ __control_plane_https_port }}/
control_plane_program: "{{ neon_services_release_dir }}/bin/control_plane"

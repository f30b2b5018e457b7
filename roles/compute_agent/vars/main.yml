__compute_agent_token: "{{ cluster_token_secret | neon_agent_token(cluster_token_epoch, compute_agent_id) }}"
__compute_agent_tls: [--tls-certificate, "{{ compute_agent_tls_certificate }}", --tls-key, "{{ compute_agent_tls_key }}"]
__compute_agent_arguments: >-
  {{
    ['--id', compute_agent_id, '--listen-http', compute_agent_address ~ ':' ~ compute_agent_http_port,
     '-D', compute_agent_data_dir, '--advertise-host', compute_agent_address, '--first-port', compute_agent_first_port | string,
     '--pg-distrib-dir', compute_agent_pg_distrib_dir, '--launcher', 'systemd',
     '--http-auth-public-key-path', compute_agent_http_auth_public_key_path]
    + (['--max-running', compute_agent_max_running | string] if compute_agent_max_running | int else [])
    + (['--compute-units', compute_agent_compute_units | string] if compute_agent_compute_units | float else [])
    + ([] if compute_agent_warm_wake | bool else ['--no-warm-wake'])
    + (['--cache-limit-mb', compute_agent_cache_limit_mb | string] if compute_agent_cache_limit_mb | int else [])
    + (__compute_agent_tls if compute_agent_tls_certificate else [])
  }}
__compute_agent_capabilities: CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_KILL CAP_SETGID CAP_SETUID CAP_SYS_ADMIN

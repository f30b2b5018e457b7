__proxy_arguments: >-
  {{ ['--zone', proxy_zone, '--proxy', proxy_listen_address ~ ':' ~ proxy_pg_port,
      '--wss', proxy_listen_address ~ ':' ~ proxy_https_port, '--http', proxy_http_listen_address ~ ':' ~ proxy_http_port,
      '--control-plane-token-file', cluster_token_dir ~ '/proxy.token', '--run-directory', '/run/neon-proxy', '--drain-timeout', '5s',
      '--tls-cert', endpoint_certificate_installed, '--tls-key', endpoint_certificate_installed_key]
     + (['--encrypted-network'] if cluster_mesh else [])
     + (proxy_load_balancers | neon_list | map('regex_replace', '^', '--proxy-protocol-from=') | list)
     + (['--floating-address', proxy_floating_address, '--floating-name', inventory_hostname] if proxy_floating_address else [])
     + (__proxy_floating_members[1:] | map('regex_replace', '^', '--floating-peer=http://') | list)
     + (proxy_control_planes | neon_list | map('regex_replace', '^', '--control-plane=') | list) + proxy_extra_args | neon_list(' ') }}
# The HTTP addresses of all proxies, with this one first.
__proxy_floating_members: "{{ groups | neon_readiness_addresses(hostvars, inventory_hostname) if proxy_floating_address else [] }}"
# What preflight has found on this machine.
__proxy_floating: >-
  {{ cluster_machine.instances | map('extract', hostvars) | selectattr('__cluster_seen.floating', 'defined')
     | map(attribute='__cluster_seen.floating') | first | default({'installed': false}) }}
__proxy_floating_program: "{{ cluster_config_dir }}/floating-address/hold.py"

__proxy_arguments: >-
  {{ ['--zone', proxy_zone, '--proxy', proxy_listen_address ~ ':' ~ proxy_pg_port,
      '--wss', proxy_listen_address ~ ':' ~ proxy_https_port, '--http', proxy_http_listen_address ~ ':' ~ proxy_http_port,
      '--control-plane-token-file', cluster_token_dir ~ '/proxy.token', '--run-directory', '/run/neon-proxy',
      '--tls-cert', endpoint_certificate_installed, '--tls-key', endpoint_certificate_installed_key]
     + (['--encrypted-network'] if cluster_mesh else [])
     + (proxy_load_balancers | neon_list | map('regex_replace', '^', '--proxy-protocol-from=') | list)
     + (__proxy_floating_peers | map('regex_replace', '^', '--floating-peer=http://') | list)
     + (proxy_control_planes | neon_list | map('regex_replace', '^', '--control-plane=') | list) + proxy_extra_args | neon_list(' ') }}
__proxy_floating_peers: "{{ (groups | neon_readiness_addresses(hostvars, inventory_hostname))[1:] if proxy_floating_address else [] }}"
# What preflight has found on this machine.
__proxy_floating: >-
  {{ cluster_machine.instances | map('extract', hostvars) | selectattr('__cluster_seen.floating', 'defined')
     | map(attribute='__cluster_seen.floating') | first | default({'installed': false}) }}
__proxy_floating_config: "{{ cluster_config_dir }}/floating-address/keepalived.conf"
__proxy_floating_check: "{{ cluster_config_dir }}/floating-address/floating_address.py"
__proxy_floating_script: /usr/bin/python3 -I -S {{ __proxy_floating_check }}

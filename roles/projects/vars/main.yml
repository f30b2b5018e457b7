__projects_present: "{{ projects_list | difference(projects_list | selectattr('state', 'defined') | selectattr('state', 'eq', 'absent')) }}"
__projects_branches: "{{ __projects_present | subelements('branches', skip_missing=true) }}"
# What a control plane's host was told, for the proxies' hosts.
__projects_connection: >-
  {{ groups.control_plane | map('extract', hostvars) | selectattr('__projects_asked', 'defined') | map(attribute='__projects_asked') | first }}
__projects_address: "{{ '&hostaddr=' ~ projects_hostaddr if projects_hostaddr else '' }}"
# Of Debian, Red Hat and macOS. Only libpq 16 and later knows the word system, and every driver takes a file.
__projects_system_trust: >-
  {{ ['/etc/ssl/certs/ca-certificates.crt', '/etc/pki/tls/certs/ca-bundle.crt', '/etc/ssl/cert.pem'] | select('file') | first | default('system') }}
__projects_tls: "{{ '?sslmode=verify-full&sslrootcert=' ~ projects_sslrootcert | urlencode if projects_sslrootcert else '?sslmode=require' }}"
# connect_timeout counts for each address. With only one, it must outlast the proxy's wait of 60 s for a cold start or a failover.
__projects_has_one_address: >-
  {{ groups.proxies | length == 1 or [projects_hostaddr, proxy_floating_address | default(''), proxy_load_balancers | default([])] is any }}
__projects_timeouts: >-
  &connect_timeout={{ 70 if __projects_has_one_address else 10 }}&keepalives_idle=5&keepalives_interval=1&keepalives_count=5&tcp_user_timeout=10000
__projects_port: "{{ '' if __projects_connection.port == 5432 else ':' ~ __projects_connection.port }}"
__projects_how_to: >-
  {{ __projects_answer.version.split(' on ')[0] }} answers at
  postgresql://{{ __projects_connection.user }}@{{ __projects_connection.host }}{{ __projects_port }}/{{ __projects_connection.database
  }}{{ __projects_tls }}{{ __projects_address }} - with its password: psql "$(cat {{ projects_uri_file }}.libpq)"
# In no repository: it is plain text, and every run asks the cluster for it again.
__projects_uri_file: "{{ '~/.local/state/neon/connections' | expanduser }}/{{ neon_zone }}"

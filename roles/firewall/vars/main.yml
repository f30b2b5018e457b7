__firewall_rules: "{{ groups | neon_firewall_rules(hostvars, inventory_hostname) }}"
__firewall_mesh: "{{ groups | neon_mesh_sources(hostvars, inventory_hostname) if cluster_mesh else [] }}"
__firewall_client_ports: "{{ groups | neon_client_ports(hostvars, inventory_hostname) }}"
__firewall_ports: "{{ (__firewall_rules | map(attribute='port') | list + __firewall_client_ports) | map('string') | unique | sort }}"
__firewall_endpoint_ports: "{{ __firewall_ports | select('search', '-') }}"
# From where computes connect: ports that are not those of endpoints.
__firewall_source_ports: >-
  {{ '10000-17999' if 23768 <= (__firewall_endpoint_ports | join).split('-')[0] | int < 50000 else '32768-49999' }}

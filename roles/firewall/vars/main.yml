__firewall_rules: "{{ groups | neon_firewall_rules(hostvars, inventory_hostname) }}"
__firewall_mesh: "{{ groups | neon_mesh_sources(hostvars, inventory_hostname) if cluster_mesh else [] }}"
__firewall_client_ports: "{{ groups | neon_client_ports(hostvars, inventory_hostname) }}"
__firewall_ports: "{{ (__firewall_rules | map(attribute='port') | list + __firewall_client_ports) | map('string') | unique | sort }}"

__firewall_rules: "{{ groups | neon_firewall_rules(hostvars, inventory_hostname) }}"
__firewall_mesh: "{{ groups | neon_mesh_sources(hostvars, inventory_hostname) if cluster_mesh else [] }}"
__firewall_client_ports: "{{ groups | neon_client_ports(hostvars, inventory_hostname) }}"
# Of services that share this machine with computes.
__firewall_guarded_ports: >-
  {{ groups | neon_machine_ports(hostvars, inventory_hostname) | dict2items | rejectattr('value', 'match', 'compute_') | map(attribute='key')
     if 'computes' in cluster_machine.runs and postgres_installed is defined else [] }}

__firewall_rules: "{{ groups | neon_firewall_rules(hostvars, inventory_hostname) }}"
__firewall_client_ports: "{{ groups | neon_client_ports(hostvars, inventory_hostname) }}"
__firewall_ports: "{{ (__firewall_rules | map(attribute='port') | list + __firewall_client_ports) | map('string') | unique | sort }}"
__firewall_endpoint_ports: "{{ __firewall_ports | select('search', '-') }}"
# From where computes connect: ports that are not those of endpoints.
__firewall_source_ports: >-
  {{ '10000-17999' if 23768 <= (__firewall_endpoint_ports | join).split('-')[0] | int < 50000 else '32768-49999' }}
# Ports of this machine that are not its proxy's. Those of endpoints are left out: only proxies and control planes connect there.
__firewall_other_services: "{{ __firewall_ports | reject('in', __firewall_endpoint_ports + __firewall_proxy_ports | map('string')) }}"
__firewall_proxies: "{{ cluster_topology.proxies | selectattr('name', 'in', cluster_machine.instances) }}"
__firewall_proxy_ports: >-
  {{ __firewall_proxies | map(attribute='pg_port') + __firewall_proxies | map(attribute='https_port')
     + __firewall_proxies | map(attribute='name') | map('extract', hostvars)
       | map(attribute='proxy_http_port', default=cluster_defaults.proxy_http_port) }}
# The other proxies probe the floating address from their first address in its subnet, which need not be that of the inventory.
__firewall_probing: >-
  {{ (__cluster_seen.floating.peers
      + groups.all | map('extract', hostvars) | selectattr('__cluster_seen.floating.source', 'defined')
        | map(attribute='__cluster_seen.floating.source') | reject('eq', __cluster_seen.floating.source) | list) | unique | sort }}
__firewall_resolved: "{{ __cluster_seen.resolved | default({}) }}"
__firewall_client_networks: "{{ firewall_client_networks | neon_list }}"

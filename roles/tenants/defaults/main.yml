# Tenants with their timelines: see meta/argument_specs.yml. Those of other pageservers are left to them.
tenants_list: "{{ neon_tenants | default([]) }}"
tenants_pageserver_http_port: "{{ pageserver_http_port | default(cluster_defaults.pageserver_http_port) }}"
tenants_safekeepers: "{{ cluster_topology.safekeepers }}"
tenants_safekeepers_generation: 1

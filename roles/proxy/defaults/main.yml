proxy_zone: "{{ neon_zone }}"
proxy_listen_address: "*"
proxy_http_listen_address: "{{ cluster_listen_address if cluster_mesh else proxy_listen_address | replace('*', '0.0.0.0') }}"
proxy_pg_port: 5432
proxy_https_port: 443
proxy_http_port: 7001
proxy_control_planes: "{{ cluster_topology.control_planes | map(attribute='url') | list }}"
proxy_floating_address: ""
proxy_load_balancers: []
proxy_extra_args: []
proxy_program: "{{ neon_services_release_dir }}/bin/proxy"

# pageserver_node_id has no default: it is an identity, given in the inventory and never reused.
pageserver_processes: 1
pageserver_listen_address: "{{ cluster_listen_address }}"
pageserver_address: "{{ cluster_address }}"
pageserver_pg_port: 6400
pageserver_http_port: 9898
pageserver_data_dir: /var/lib/neon/pageserver-{{ pageserver_node_id }}
pageserver_broker_endpoint: "{{ cluster_topology.broker_endpoint }}"
pageserver_availability_zone: default
pageserver_pg_distrib_dir: /usr/lib/postgresql
pageserver_remote_storage: "{{ remote_storage_pageserver }}"
# Who says which tenants this pageserver has: URLs with commas between them. Empty: nobody but the operator.
pageserver_control_plane_api: "{{ cluster_topology.control_planes | map(attribute='url') | map('regex_replace', '$', '/upcall/v1') | join(',') }}"
# Further keys of pageserver.toml, such as tenant_config.
pageserver_settings: {}
# Whether a branch is restored from the bucket every day, beside the living one, and compared. By default when somebody watches.
pageserver_recovery_drill: "{{ groups.monitoring | default([]) | length > 0 }}"
pageserver_program: "{{ neon_services_release_dir }}/bin/pageserver"

__pageserver_all: "{{ pageserver_processes | neon_pageserver_processes(pageserver_node_id, pageserver_pg_port, pageserver_http_port) }}"
# The process that the rest is about. Tasks that loop over all of them set the index.
__pageserver_process: "{{ __pageserver_all[__pageserver_index | default(0)] }}"
__pageserver_data_dir: "{{ pageserver_data_dir ~ ('/node-' ~ __pageserver_process.id if __pageserver_index | default(0) else '') }}"
# The processes share the memory that one has by default.
__pageserver_share: "{{ {'ephemeral_bytes_per_memory_kb': 64 // __pageserver_all | length} if __pageserver_all | length > 1 else {} }}"
__pageserver_unit: pageserver@{{ __pageserver_process.id }}.service
# Not in the data directory: a pageserver that has lost its disk starts again by itself.
__pageserver_config_dir: "{{ cluster_config_dir }}/pageserver-{{ __pageserver_process.id }}"
__pageserver_command: ["{{ pageserver_program }}", -D, "{{ __pageserver_data_dir }}", --config-dir, "{{ __pageserver_config_dir }}"]
__pageserver_toml:
  listen_pg_addr: "{{ pageserver_listen_address }}:{{ __pageserver_process.pg_port }}"
  listen_http_addr: "{{ pageserver_listen_address }}:{{ __pageserver_process.http_port }}"
  broker_endpoint: "{{ pageserver_broker_endpoint }}"
  pg_distrib_dir: "{{ pageserver_pg_distrib_dir }}"
  availability_zone: "{{ pageserver_availability_zone }}"
  remote_storage: "{{ pageserver_remote_storage }}"
  pg_auth_type: NeonJWT
  http_auth_type: NeonJWT
  auth_validation_public_key_path: "{{ cluster_public_keys }}"
  safekeeper_token_path: "{{ cluster_token_dir }}/safekeeper.token"
  control_plane_api_token_path: "{{ cluster_token_dir }}/upcall.token"
# Without a control plane tenants are attached by Ansible, with the generation that the inventory says.
__pageserver_control_plane: >-
  {{ {'control_plane_api': pageserver_control_plane_api} if pageserver_control_plane_api
     else {'control_plane_emergency_mode': true} }}
__pageserver_metadata:
  host: "{{ pageserver_address }}"
  port: "{{ __pageserver_process.pg_port | int }}"
  http_host: "{{ pageserver_address }}"
  http_port: "{{ __pageserver_process.http_port | int }}"
  availability_zone_id: "{{ pageserver_availability_zone }}"
# What the pageserver reads when it starts.
__pageserver_files:
  - path: "{{ __pageserver_config_dir }}/identity.toml"
    content: "{{ {'id': __pageserver_process.id | int} | to_toml }}"
    owner: "{{ cluster_user }}"
    mode: "0600"
  - path: "{{ __pageserver_config_dir }}/pageserver.toml"
    content: "{{ '# Managed by Ansible\n' ~ (__pageserver_toml | combine(__pageserver_control_plane, __pageserver_share, pageserver_settings) | to_toml) }}"
    owner: "{{ cluster_user }}"
    mode: "0600"
  - path: "{{ __pageserver_config_dir }}/metadata.json"
    content: "{{ __pageserver_metadata | to_nice_json }}\n"
    owner: "{{ cluster_user }}"
    mode: "0600"
# On the machine of a control plane, that role installs a neon-admin that can do more.
__pageserver_admin: >-
  {{ [] if 'control_plane' in cluster_machine.runs
     else [{'path': '/usr/local/sbin/neon-admin', 'content': lookup('ansible.builtin.template', 'neon-admin-nodes.j2'), 'mode': '0755'}] }}

# compute_tenant_id and compute_timeline_id have no default: they say which branch this compute serves.
compute_name: "{{ inventory_hostname }}"
compute_pg_port: 55433
compute_http_port: 3080
compute_listen_addresses: "*"
compute_data_dir: /var/lib/neon-compute/{{ compute_name }}
compute_pageserver_connstring: "{{ __compute_pageserver_connstring }}"
compute_safekeeper_connstrings: "{{ __compute_safekeeper_connstrings }}"
compute_safekeepers_generation: 1
# Roles with name and password; databases with name and owner.
compute_roles: []
compute_databases: []
# Settings for postgresql.conf, by name.
compute_settings: {}
compute_pg_version: "{{ postgres_installed.major | default({'bookworm': 15, 'trixie': 17, 'noble': 16}[ansible_facts['distribution_release']]) }}"
compute_program: "{{ neon_services_release_dir }}/bin/compute_ctl"

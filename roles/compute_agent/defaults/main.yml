compute_agent_id: "{{ inventory_hostname }}"
compute_agent_address: "{{ cluster_address }}"
compute_agent_http_port: 3079
compute_agent_availability_zone: default
# Each endpoint takes three ports from here on: Postgres, compute_ctl and PgBouncer.
compute_agent_first_port: 55500
# Endpoints that run at once; 0 means one for each 256 MiB of memory.
compute_agent_max_running: 0
# Sum of the minimums of running endpoints; 0 means one for each CPU with 4 GiB of memory.
compute_agent_compute_units: 0
compute_agent_warm_wake: true
# The PgBouncer of Debian 12 and of Ubuntu 24.04 is older than 1.24, and would not be used.
compute_agent_install_pooler: "{{ ansible_facts['distribution_release'] not in ('bookworm', 'noble') }}"
# Of each endpoint; 0 means as much as the disk can spare.
compute_agent_cache_limit_mb: 0
compute_agent_data_dir: /var/lib/neon-endpoints
compute_agent_pg_distrib_dir: /usr/lib/postgresql
# PEM files that the user postgres can read; without them endpoints speak without TLS.
compute_agent_tls_certificate: ""
compute_agent_tls_key: ""
# A file or directory of public keys of those who may give orders.
compute_agent_http_auth_public_key_path: "{{ cluster_public_keys }}"
compute_agent_program: "{{ neon_services_release_dir }}/bin/compute_agent"

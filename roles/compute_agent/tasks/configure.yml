- name: Create the endpoints' data directory
  neon_files:
    files: [{path: "{{ compute_agent_data_dir }}", owner: postgres, mode: "0700"}]

- name: Install PgBouncer, which each endpoint runs for itself
  ansible.builtin.apt:
    name: pgbouncer
    install_recommends: false
    policy_rc_d: 101
    lock_timeout: 300
  register: __compute_agent_pooler
  when: compute_agent_install_pooler | bool

- name: Disable the service that the package has just brought # noqa: no-handler
  ansible.builtin.systemd_service:
    name: pgbouncer.service
    enabled: false
  when: __compute_agent_pooler is changed and not ansible_check_mode

- name: Create, update or delete projects
  neon_project:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    name: "{{ item.name }}"
    state: "{{ item.state | default(omit) }}"
    pg_version: "{{ item.pg_version | default(omit) }}"
    upgrade: "{{ item.upgrade | default(omit) }}"
    database: "{{ item.database | default(omit) }}"
    history_retention_s: "{{ item.history_retention_s | default(omit) }}"
    allowed_ips: "{{ item.allowed_ips | default(omit) }}"
  loop: "{{ projects_list }}"
  loop_control:
    label: "{{ item.name }}"

- name: Create, update or delete branches
  neon_branch:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    project: "{{ item.0.name }}"
    name: "{{ item.1.name }}"
    state: "{{ item.1.state | default(omit) }}"
    parent: "{{ item.1.parent | default(omit) }}"
    as_of: "{{ item.1.as_of | default(omit) }}"
    schema_only: "{{ item.1.schema_only | default(omit) }}"
    masking_rules: "{{ item.1.masking_rules | default(omit) }}"
    pg_version: "{{ item.1.pg_version | default(omit) }}"
    upgrade: "{{ item.1.upgrade | default(omit) }}"
    protected: "{{ item.1.protected | default(omit) }}"
  loop: "{{ __projects_branches }}"
  loop_control:
    label: "{{ item.0.name }}/{{ item.1.name }}"

- name: Create or update endpoints and read replicas
  neon_endpoint:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    project: "{{ item.0.name }}"
    branch: "{{ item.1.name }}"
    compute_units: "{{ item.1.endpoint.compute_units | default(omit) }}"
    compute_hosts: "{{ groups.computes | default([]) | map('extract', hostvars) | selectattr('postgres_host_size', 'defined')
      | map(attribute='postgres_host_size') | list }}"
    min_compute_units: "{{ item.1.endpoint.min_compute_units | default(omit) }}"
    suspend_after_s: "{{ item.1.endpoint.suspend_after_s | default(omit) }}"
    pg_settings: "{{ item.1.endpoint.pg_settings | default(omit) }}"
    standby: "{{ item.1.endpoint.standby | default(omit) }}"
    keep_sessions: "{{ item.1.endpoint.keep_sessions | default(omit) }}"
    pooler_enabled: "{{ item.1.endpoint.pooler_enabled | default(omit) }}"
    read_write: "{{ item.1.endpoint is defined }}"
    replicas: "{{ item.1.replicas | default(omit) }}"
  loop: "{{ __projects_branches }}"
  loop_control:
    label: "{{ item.0.name }}/{{ item.1.name }}"
  when: item.1.endpoint is defined or item.1.replicas | default([]) | length > 0

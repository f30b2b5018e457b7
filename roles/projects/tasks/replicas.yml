- name: Create, update or delete read replicas
  neon_endpoint:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    project: "{{ __projects_branch.0.name }}"
    branch: "{{ __projects_branch.1.name }}"
    replica: "{{ item.name }}"
    state: "{{ item.state | default(omit) }}"
    compute_units: "{{ item.compute_units | default(omit) }}"
    min_compute_units: "{{ item.min_compute_units | default(omit) }}"
    suspend_after_s: "{{ item.suspend_after_s | default(omit) }}"
    pg_settings: "{{ item.pg_settings | default(omit) }}"
  loop: "{{ __projects_branch.1.replicas }}"
  loop_control:
    label: "{{ __projects_branch.0.name }}/{{ __projects_branch.1.name }}/{{ item.name }}"

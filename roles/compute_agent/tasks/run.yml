- name: Enable and start the compute agent
  neon_service:
    name: compute_agent.service
    unit: "{{ lookup('ansible.builtin.template', 'compute_agent.service.j2') }}"
    data: "{{ compute_agent_data_dir }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.compute_agent} }}"
    status_url: http://{{ compute_agent_address }}:{{ compute_agent_http_port }}/v1/status
    status: {id: "{{ compute_agent_id }}"}

- name: Remove the zone's key, which releases before 0.8.0 gave to every compute
  ansible.builtin.file:
    path: "{{ cluster_config_dir }}/endpoints-postgres.{{ item }}"
    state: absent
  loop: [crt, key]
  when: __cluster_seen.configured is undefined or __cluster_seen.configured | join is search('/endpoints-postgres')

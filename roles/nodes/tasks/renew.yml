# Other endpoints get the release at their next start, because a restart would end their sessions.
- name: Hand endpoints with keep_sessions over to this release
  neon_api:
    url: "{{ nodes_control_plane }}/control/v1/compute_host/{{ hostvars[item.name].compute_agent_id | default(item.name) | urlencode }}/renew"
    method: POST
    token: "{{ cluster_operator_tokens.infra }}"
    accept: [404, 503] # the run names hosts that are away at its end
    timeout_s: 3600
  loop: "{{ cluster_topology.compute_agents }}"
  loop_control:
    label: "{{ item.name }}"
  register: __nodes_renewal
  changed_when: __nodes_renewal.json.endpoints | default([]) | length > 0
  when: not ansible_check_mode and item.name in query('ansible.builtin.inventory_hostnames', ansible_limit | default('all'))
  tags: [compute_agent]

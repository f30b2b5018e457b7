# Included after suspend.yml and a wake. The control plane answers a wake with the primary, which may run on another host, so that
# says nothing about a standby here. An endpoint that has moved away never starts here again, so the wait has an end.
- name: Wait for the suspended endpoints to start on this host again
  neon_api:
    url: http://{{ compute_agent_address }}:{{ compute_agent_http_port }}/v1/endpoint
    token: "{{ __compute_agent_token }}"
  register: __compute_agent_listed
  until: __compute_agent_idle | length == 0 or __compute_agent_failed | length > 0 or __compute_agent_listed.attempts >= 15
  retries: 15
  delay: 2
  when: __compute_agent_suspended | length > 0
  vars: &endpoints
    __compute_agent_suspended: >-
      {{ compute_agent_endpoints.json.endpoints | selectattr('state', 'eq', 'active') | map(attribute='endpoint_id') | list }}
    __compute_agent_idle: >-
      {{ __compute_agent_listed.json.endpoints | default([]) | selectattr('endpoint_id', 'in', __compute_agent_suspended)
         | rejectattr('state', 'eq', 'active') | list }}
    __compute_agent_failed: "{{ __compute_agent_idle | selectattr('problem', 'string') | selectattr('problem', 'match', 'it cannot start') | list }}"

- name: Report the endpoints that have failed to start
  ansible.builtin.fail:
    msg: "Endpoint {{ item.endpoint_id }}: {{ item.problem }}"
  loop: "{{ __compute_agent_failed }}"
  loop_control:
    label: "{{ item.endpoint_id }}"
  vars: *endpoints

# Included when another build of Postgres is installed, or when it may have no token: the next connection starts the endpoint with that.
# Publishes compute_agent_endpoints: the agent's list of them, as they were before.
- name: List the endpoints
  neon_api:
    url: http://{{ compute_agent_address }}:{{ compute_agent_http_port }}/v1/endpoint
    token: "{{ __compute_agent_token }}"
  register: compute_agent_endpoints

- name: Suspend the active endpoints
  neon_api:
    url: http://{{ compute_agent_address }}:{{ compute_agent_http_port }}/v1/endpoint/{{ item.endpoint_id }}/suspend
    accept: [404] # a compute of the past is forgotten when it stops
    method: POST
    token: "{{ __compute_agent_token }}"
    timeout_s: 120
  loop: "{{ compute_agent_endpoints.json.endpoints | selectattr('state', 'eq', 'active') }}"
  loop_control:
    label: "{{ item.endpoint_id }}"

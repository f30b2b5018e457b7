# Included when keys for tokens have changed: endpoints that run get a new token from a control plane, and go on.
- name: Send new tokens to the running endpoints
  neon_api:
    url: "http://{{ address }}:{{ control_plane_port | default(cluster_defaults.control_plane_port) }}/control/v1/compute_host/{{ compute_agent_id }}/configure"
    method: POST
    token: "{{ cluster_operator_tokens.infra }}"
    timeout_s: 600
  delegate_to: "{{ asked }}"
  vars:
    asked: "{{ groups.control_plane | intersect(ansible_play_hosts) | first }}"
    address: "{{ hostvars | neon_address(asked) if cluster_mesh else '127.0.0.1' }}"

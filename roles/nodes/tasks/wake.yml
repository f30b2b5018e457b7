- name: Start endpoints, as a proxy does for a client
  neon_api:
    url: "{{ nodes_control_plane }}/proxy/api/v1/wake_compute?endpointish={{ item | urlencode }}"
    token: "{{ cluster_operator_tokens.proxy }}"
    accept: [404, 406, 422] # deleted, disabled, no room
    timeout_s: 300
  delegate_to: "{{ ([inventory_hostname] | intersect(__nodes_control_planes) + __nodes_control_planes) | first }}"
  when: __nodes_control_planes | length > 0
  loop: "{{ nodes_woken }}"

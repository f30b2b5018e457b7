- name: Find the reachable control planes
  neon_api:
    url: "{{ item.url }}/status"
    timeout_s: 10
  delegate_to: "{{ item.name }}"
  loop: "{{ cluster_topology.control_planes }}"
  register: __nodes_statuses
  failed_when: false
  ignore_unreachable: true

- name: Start endpoints, as a proxy does for a client
  neon_api:
    url: "{{ asked.url }}/proxy/api/v1/wake_compute?endpointish={{ item | urlencode }}"
    token: "{{ cluster_operator_tokens.proxy }}"
    accept: [404, 406] # deleted, disabled
    timeout_s: 300
  register: __nodes_wake
  # Full hosts say nothing about the build, but have the same status as a Postgres that cannot start.
  failed_when: __nodes_wake is failed and __nodes_wake.code | default('') != 'NO_COMPUTE_CAPACITY'
  delegate_to: "{{ asked.name }}"
  loop: "{{ nodes_woken }}"
  vars:
    asked: "{{ (__nodes_statuses.results | selectattr('json', 'defined') | map(attribute='item') | list + cluster_topology.control_planes) | first }}"

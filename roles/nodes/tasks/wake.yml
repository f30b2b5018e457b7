- name: Find a control plane that answers
  ansible.builtin.import_tasks: find_control_plane.yml

- name: Start endpoints, as a proxy does for a client
  neon_api:
    url: "{{ __nodes_asked.url }}/proxy/api/v1/wake_compute?endpointish={{ item | urlencode }}"
    token: "{{ cluster_operator_tokens.proxy }}"
    accept: [404, 406] # deleted, disabled
    timeout_s: 300
  register: __nodes_wake
  # Full hosts say nothing about the build, but have the same status as a Postgres that cannot start.
  failed_when: __nodes_wake is failed and __nodes_wake.code | default('') != 'NO_COMPUTE_CAPACITY'
  delegate_to: "{{ __nodes_asked.name }}"
  loop: "{{ nodes_woken }}"

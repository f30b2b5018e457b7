- name: Find a control plane that answers
  ansible.builtin.import_tasks: find_control_plane.yml

- name: Move this machine's tenants to other pageservers
  neon_drain:
    control_plane: "{{ __nodes_asked.url }}"
    pageserver: "{{ item.id }}"
    tokens: "{{ cluster_operator_tokens }}"
  become: true # to let others see that it was begun
  delegate_to: "{{ __nodes_asked.name }}"
  when: __nodes_control_planes | length > 0
  loop: "{{ cluster_topology.pageservers | selectattr('name', 'in', cluster_machine.instances) }}"
  loop_control:
    label: "{{ item.name }}"

- name: Move this machine's endpoints to other compute hosts
  ansible.builtin.import_tasks: drain_endpoints.yml
  vars:
    __nodes_drained: "{{ cluster_topology.compute_agents | map(attribute='name') | intersect(cluster_machine.instances) | join }}"

- name: Move the host's data and endpoints to other nodes, and deregister it
  neon_removal:
    control_plane: "{{ nodes_control_plane }}"
    pageserver: "{{ item or omit }}"
    leaving: "{{ __pageservers }}"
    safekeeper: "{{ hostvars[nodes_removed].safekeeper_node_id if __whole and nodes_removed in groups.safekeepers else omit }}"
    compute_host: "{{ nodes_removed if __whole and nodes_removed in groups.computes | default([]) else omit }}"
    address: "{{ hostvars | neon_address(nodes_removed) }}"
    tokens: "{{ cluster_operator_tokens | combine({'compute_agent': cluster_token_secret | neon_agent_token(cluster_token_epoch, nodes_removed)}) }}"
  become: true # to let others see that it was begun
  loop: "{{ __pageservers or [0] }}"
  vars:
    __whole: "{{ nodes_removed_processes | length == 0 }}"
    __pageservers: "{{ nodes_removed_processes or cluster_topology.pageservers | selectattr('name', 'eq', nodes_removed) | map(attribute='id') }}"

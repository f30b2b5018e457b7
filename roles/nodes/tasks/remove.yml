- name: Move the host's data and endpoints to other nodes, and deregister it
  neon_removal:
    control_plane: "{{ nodes_control_plane }}"
    pageserver: "{{ hostvars[nodes_removed].pageserver_node_id if nodes_removed in groups.pageservers else omit }}"
    safekeeper: "{{ hostvars[nodes_removed].safekeeper_node_id if nodes_removed in groups.safekeepers else omit }}"
    compute_host: "{{ nodes_removed if nodes_removed in groups.computes | default([]) else omit }}"
    address: "{{ hostvars | neon_address(nodes_removed) }}"
    tokens: "{{ cluster_operator_tokens }}"
  become: true # to let others see that it was begun

- name: Register the compute hosts
  neon_nodes:
    control_plane: "{{ nodes_control_plane }}"
    compute_hosts: "{{ __nodes_known.compute_hosts }}"
    pageserver_pg_versions: "{{ groups | neon_pageserver_majors(hostvars) }}"
    recovery: "{{ remote_storage_take_over | default(false) | bool }}"
    tokens: "{{ cluster_operator_tokens }}"
  become: true # to see which drains were begun
  tags: [compute_agent]

- name: Register safekeepers and pageservers
  neon_nodes:
    control_plane: "{{ nodes_control_plane }}"
    pageservers: "{{ __nodes_known.pageservers }}"
    safekeepers: "{{ __nodes_known.safekeepers }}"
    end_draining: "{{ nodes_end_draining }}"
    tokens: "{{ cluster_operator_tokens }}"
  become: true # to see which removals were begun
  tags: [always]

- name: Adopt the inventory's tenants as projects
  neon_adoption:
    control_plane: "{{ nodes_control_plane }}"
    tenants: "{{ neon_tenants | default([]) }}"
    fixed: "{{ cluster_topology.computes | map(attribute='tenant_id') | unique }}"
    pageservers: "{{ cluster_topology.pageservers }}"
    safekeepers: "{{ cluster_topology.safekeepers }}"
    tokens: "{{ cluster_operator_tokens }}"
  register: nodes_adoption
  tags: [always]

# Drains the compute host __nodes_drained, if that is set, and ends the temporary drains of all others.
- name: Find a control plane that answers
  ansible.builtin.import_tasks: find_control_plane.yml

- name: Ensure that only a compute host that is about to reboot is drained
  neon_compute_drain:
    control_plane: "{{ __nodes_asked.url }}"
    compute_host: "{{ __nodes_drained | default(omit, true) }}"
    tokens: >-
      {{ cluster_operator_tokens | combine({'compute_agent': cluster_token_secret | neon_agent_token(cluster_token_epoch, __nodes_drained | default(''))}) }}
  become: true # to let others see that it was begun
  delegate_to: "{{ __nodes_asked.name }}"
  ignore_unreachable: true # a host can reboot without a control plane
  when: cluster_topology.compute_agents | length > 1

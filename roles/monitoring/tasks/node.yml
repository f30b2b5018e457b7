- name: Install the node_exporter package without starting it
  ansible.builtin.apt:
    name: prometheus-node-exporter
    install_recommends: false
    policy_rc_d: 101
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: not ansible_check_mode
  tags: [monitoring, monitoring_node]

- name: Enable and start node_exporter
  neon_service:
    name: prometheus-node-exporter.service
    unit: "{{ lookup('ansible.builtin.template', 'node.service.j2') }}"
  tags: [monitoring, monitoring_node]

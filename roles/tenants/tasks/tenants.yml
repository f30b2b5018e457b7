- name: Attach each tenant to its pageserver
  neon_tenant:
    pageserver: http://{{ cluster_local_address }}:{{ tenants_pageserver_http_port }}
    tenant_id: "{{ item.id }}"
    generation: "{{ item.generation | default(1) }}"
    config: "{{ item.config | default({}) }}"
    tokens: "{{ cluster_operator_tokens }}"
  loop: "{{ tenants_list | selectattr('pageserver', 'eq', inventory_hostname) }}"
  loop_control:
    label: "{{ item.id }}"
  when: not ansible_check_mode and not cluster_topology.control_planes

- name: Wait until the control plane has attached each tenant
  neon_api:
    url: http://{{ cluster_local_address }}:{{ tenants_pageserver_http_port | int + item.process | default(0) }}/v1/tenant/{{ item.id }}
    token: "{{ cluster_operator_tokens.pageserverapi }}"
  loop: "{{ tenants_list | selectattr('pageserver', 'eq', inventory_hostname) }}"
  loop_control:
    label: "{{ item.id }}"
  register: __tenants_attached
  until: __tenants_attached is succeeded
  retries: 60
  delay: 1
  when: not ansible_check_mode and cluster_topology.control_planes | length > 0

- name: Create each timeline on its pageserver and its safekeepers
  neon_timeline:
    pageserver: http://{{ cluster_local_address }}:{{ tenants_pageserver_http_port | int + item.0.process | default(0) }}
    safekeepers: "{{ tenants_safekeepers }}"
    generation: "{{ tenants_safekeepers_generation }}"
    tenant_id: "{{ item.0.id }}"
    timeline_id: "{{ item.1.id }}"
    tokens: "{{ cluster_operator_tokens }}"
    pg_version: "{{ item.1.pg_version | default(omit) }}"
    ancestor_timeline_id: "{{ item.1.ancestor_timeline_id | default(omit) }}"
    ancestor_start_lsn: "{{ item.1.ancestor_start_lsn | default(omit) }}"
  loop: "{{ tenants_list | selectattr('pageserver', 'eq', inventory_hostname) | subelements('timelines', skip_missing=true) }}"
  loop_control:
    label: "{{ item.1.id }}"
  register: __tenants_timelines
  when: not ansible_check_mode

- name: Report the recovered LSN of timelines that all safekeepers had lost
  ansible.builtin.debug:
    msg: "Timeline {{ item.item.1.id }} of tenant {{ item.item.0.id }} is kept up to LSN {{ item.kept_lsn }}"
  loop: "{{ __tenants_timelines.results | default([]) | selectattr('kept_lsn', 'defined') | selectattr('kept_lsn') }}"
  loop_control:
    label: "{{ item.item.1.id }}"

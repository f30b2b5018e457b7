- name: Verify that a client can commit and read
  neon_sql_check:
    host: "{{ cluster_address }}"
    port: "{{ compute_pg_port }}"
    user: "{{ compute_roles[0].name }}"
    password: "{{ compute_roles[0].password }}"
    database: "{{ compute_databases[0].name }}"
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
  register: __compute_answer
  when: compute_roles | length > 0 and compute_databases | length > 0
  tags: [verify]

- name: Report how to connect
  ansible.builtin.debug:
    msg: >-
      {{ __compute_answer.version.split(' on ')[0] }} answers at
      postgresql://{{ compute_roles[0].name }}@{{ address }}:{{ compute_pg_port }}/{{ compute_databases[0].name }}
  vars:
    address: "{{ cluster_topology.computes | selectattr('name', 'eq', inventory_hostname) | map(attribute='host') | first }}"
  when: __compute_answer.version is defined
  tags: [verify]

- name: Refuse to recover while a host of the old cluster responds
  neon_former_hosts:
    store: "{{ remote_storage_store }}"
    ours: "{{ cluster_topology.hosts }}"
    others: "{{ remote_storage_other_hosts }}"
    epoch: "{{ cluster_epoch }}"
    password_key: "{{ remote_storage_password_key }}"
  when: not remote_storage_local_path

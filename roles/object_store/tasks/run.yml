- name: Enable and start the object store
  neon_service:
    name: object_store.service
    unit: "{{ lookup('ansible.builtin.template', 'object_store.service.j2') }}"
    data: "{{ object_store_data_dir }}"
    reads: [/etc/object_store.json, /etc/seaweedfs/inner.pem, /etc/seaweedfs/security.toml]
    status_url: http://{{ cluster_local_address }}:{{ object_store_port }}/healthz

- name: Enable and start the broker
  neon_service:
    name: storage_broker.service
    unit: "{{ lookup('ansible.builtin.template', 'storage_broker.service.j2') }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.storage_broker} }}"
    status_url: http://{{ cluster_local_address }}:{{ storage_broker_port }}/status

- name: Enable and start the compute
  neon_service:
    name: "{{ __compute_unit }}"
    unit: "{{ lookup('ansible.builtin.template', 'compute.service.j2') }}"
    data: "{{ compute_data_dir }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.compute_ctl} }}"
    reads: ["{{ __compute_config }}"]
    forget: ["{{ compute_data_dir }}/pgdata.term"] # it may take its timeline back: the inventory says that it runs here
    wait: false # it may have to wait for its pageserver: its status says when it runs
    status_url: http://{{ cluster_local_address }}:{{ compute_http_port }}/status
    status: {status: running}
    status_timeout_s: 300

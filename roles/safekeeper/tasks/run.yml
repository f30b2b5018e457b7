- name: Enable and start the safekeeper
  neon_service:
    name: "{{ __safekeeper_unit }}"
    unit: "{{ lookup('ansible.builtin.template', 'safekeeper.service.j2') }}"
    data: "{{ safekeeper_data_dir }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.safekeeper} }}"
    reads: ["{{ remote_storage_credentials_file }}"]
    check: "{{ [safekeeper_program, '--check-config'] + __safekeeper_arguments }}"
    # When a bucket is taken over there is no quorum to keep: the others are new, or still of the cluster before.
    safekeepers: "{{ cluster_topology.safekeepers if safekeeper_keep_quorum | bool and not remote_storage_take_over | bool else [] }}"
    safekeeper_id: "{{ safekeeper_node_id }}"
    token_file: "{{ __safekeeper_token_file }}"
    status_url: http://{{ cluster_local_address }}:{{ safekeeper_http_port }}/v1/status
    status: {id: "{{ safekeeper_node_id }}"}
  throttle: 1

# One at a time: the others go on serving their tenants meanwhile.
- name: Enable and start the pageserver
  neon_service:
    name: "{{ __pageserver_unit }}"
    unit: "{{ lookup('ansible.builtin.template', 'pageserver.service.j2') }}"
    data: "{{ __pageserver_data_dir }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.pageserver} }}"
    reads: "{{ __pageserver_files | map(attribute='path') | list + [remote_storage_credentials_file] }}"
    check: "{{ __pageserver_command + ['--check-config'] }}"
    status_url: http://{{ cluster_local_address }}:{{ __pageserver_process.http_port }}/v1/status
    status: {id: "{{ __pageserver_process.id }}"}
  throttle: 1
  loop: "{{ __pageserver_all | map(attribute='id') }}"
  loop_control:
    index_var: __pageserver_index

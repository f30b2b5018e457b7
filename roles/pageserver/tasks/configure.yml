- name: Install the configuration, the data directory and the object storage credentials
  neon_files:
    files: >-
      {{ remote_storage_files + [{'path': __pageserver_data_dir, 'owner': cluster_user, 'mode': '0700'}] + __pageserver_files + __pageserver_admin }}
    check: "{{ __pageserver_command + ['--check-config'] }}"
  loop: "{{ __pageserver_all | map(attribute='id') }}"
  loop_control:
    index_var: __pageserver_index

__bucket_mirror_credentials_file: "{{ cluster_config_dir }}/bucket_mirror.credentials"
__bucket_mirror_program: "{{ neon_services_release_dir }}/bin/neon-mirror"
__bucket_mirror_as_service: >-
  {{ remote_storage_as_user + ['AWS_SHARED_CREDENTIALS_FILE=' ~ __bucket_mirror_credentials_file] }}
__bucket_mirror_table: >-
  {{ ({'local_path': bucket_mirror_local_path} if bucket_mirror_local_path
      else {'bucket_name': bucket_mirror_bucket, 'bucket_region': bucket_mirror_region, 'prefix_in_bucket': bucket_mirror_prefix,
            'profile': 'mirror'} | combine({'endpoint': bucket_mirror_endpoint} if bucket_mirror_endpoint else {}))
     | combine(remote_storage_encryption) | to_toml_value }}
__bucket_mirror_storages: >-
  {{ ['--mirror', __bucket_mirror_table, '--control', remote_storage_control_plane | to_toml_value,
      '--pages', remote_storage_pageserver | to_toml_value, '--wal', remote_storage_safekeeper | to_toml_value] }}
__bucket_mirror_arguments: >-
  {{ ['run', '--listen', cluster_listen_address ~ ':' ~ bucket_mirror_http_port, '--retention', bucket_mirror_retention,
      '--interval', bucket_mirror_interval] + __bucket_mirror_storages }}
# A restore has to write to the cluster's bucket.
__bucket_mirror_only_reads: "{{ bucket_mirror_source_access_key | length > 0 }}"
__bucket_mirror_files: >-
  {{ [__bucket_mirror_credentials] + __bucket_mirror_authorities | selectattr('content') | list + remote_storage_root_key_files
     + ([{'path': bucket_mirror_local_path, 'owner': cluster_user, 'mode': '0700'}] if bucket_mirror_local_path else []) }}
__bucket_mirror_credentials:
  path: "{{ __bucket_mirror_credentials_file }}"
  content: "{{ lookup('ansible.builtin.template', 'credentials.j2') }}"
  owner: "{{ cluster_user }}"
  mode: "0600"
__bucket_mirror_authorities:
  - {path: "{{ cluster_config_dir }}/remote_storage.ca.pem", content: "{{ remote_storage_ca_certificate }}", mode: "0644"}
  - {path: "{{ cluster_config_dir }}/bucket_mirror.ca.pem", content: "{{ bucket_mirror_ca_certificate }}", mode: "0644"}
__bucket_mirror_for_admin:
  mirror: "{{ __bucket_mirror_table }}"
  encrypted: "{{ remote_storage_encryption | length > 0 }}"
  libraries: "{{ neon_services_release_dir }}/postgres"
  as_service: "{{ __bucket_mirror_as_service }}"
__bucket_mirror_commands:
  - path: /usr/local/sbin/neon-admin
    content: |
      #!/bin/sh
      # Ansible managed
      export NEON_ADMIN_STORAGE={{ __bucket_mirror_for_admin | to_json | quote }}
      exec {{ neon_services_release_dir }}/bin/neon-admin "$@"
    mode: "0755"
  - path: /usr/local/sbin/neon-mirror
    content: |
      #!/bin/sh
      # Ansible managed
      exec {{ __bucket_mirror_as_service | map('quote') | join(' ') }} \
        {{ __bucket_mirror_program }} "$@" --mirror {{ __bucket_mirror_table | quote }}
    mode: "0755"
  - path: /usr/local/sbin/neon-keys
    content: |
      #!/bin/sh
      # Ansible managed
      exec {{ __bucket_mirror_as_service | map('quote') | join(' ') }} \
        {{ neon_services_release_dir }}/bin/neon-keys --remote-storage {{ __bucket_mirror_table | quote }} "$@"
    mode: "0755"

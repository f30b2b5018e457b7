# For playbooks/encrypt.yml.
- name: Install the object storage credentials and the root key
  neon_files:
    files: "{{ remote_storage_files }}"

- name: Copy and encrypt all objects, and make the old prefix read-only
  ansible.builtin.command:
    argv: >-
      {{ remote_storage_as_service + [neon_services_release_dir ~ '/bin/neon-mirror', 'migrate',
         '--old-control', __remote_storage_s3 | combine({'prefix_in_bucket': __old}) | to_toml_value,
         '--old-pages', __remote_storage_s3 | combine({'prefix_in_bucket': __old ~ '/pageserver'}) | to_toml_value,
         '--old-wal', __remote_storage_s3 | combine({'prefix_in_bucket': __old ~ '/safekeeper'}) | to_toml_value,
         '--control', remote_storage_control_plane | to_toml_value, '--pages', remote_storage_pageserver | to_toml_value,
         '--wal', remote_storage_safekeeper | to_toml_value] }}
  register: __remote_storage_migrated
  changed_when: __remote_storage_migrated.stdout_lines | last == 'migrated'
  vars:
    __old: "{{ __remote_storage_old_prefix | regex_replace('/*$', '') }}"

# The root key reaches no host's disk before this check.
- name: Install the object storage credentials
  neon_files:
    files: "{{ __remote_storage_access_files }}"

- name: Check that the root key fits the keys in the bucket
  ansible.builtin.command:
    argv: >-
      {{ remote_storage_as_service + [neon_services_release_dir ~ '/bin/neon-keys', 'check', '--remote-storage',
         remote_storage_control_plane | to_toml_value] + (['--stdin'] if remote_storage_encryption_key else []) }}
    stdin: "{{ remote_storage_encryption_key }}"
  register: __remote_storage_checked
  changed_when: false
  failed_when: false
  no_log: true

- name: Refuse a root key that does not fit
  ansible.builtin.assert:
    that: __remote_storage_checked.rc == 0
    fail_msg: "{{ __remote_storage_checked.stderr.rpartition('error: ')[2] or __remote_storage_checked.msg }}"
    quiet: true

# For playbooks/recover.yml.
- name: Stop the mirror, so that the restore point cannot expire
  ansible.builtin.command:
    argv: [systemctl, stop, bucket_mirror.service]
  register: __bucket_mirror_stopped
  changed_when: false
  failed_when: __bucket_mirror_stopped.rc not in [0, 5] # 5: a new host has no such unit

- name: Create the cluster's new bucket
  s3_bucket:
    bucket: "{{ remote_storage_store.bucket }}"
    region: "{{ remote_storage_store.region }}"
    endpoint: "{{ remote_storage_store.endpoint }}"
    access_key: "{{ remote_storage_store.access_key }}"
    secret_key: "{{ remote_storage_store.secret_key }}"
    session_token: "{{ remote_storage_store.session_token }}"
    credential_process: "{{ remote_storage_store.credential_process }}"
    ca_certificate: "{{ remote_storage_store.ca_certificate }}"
    prefix: "{{ remote_storage_store.prefix }}"
    user: "{{ cluster_user }}"
    claim: false
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"

- name: Install credentials that may write to the new bucket
  neon_files:
    files: "{{ __bucket_mirror_files }}"
  vars:
    __bucket_mirror_only_reads: false

- name: Fill the new bucket from the restore point
  ansible.builtin.command:
    argv: >-
      {{ __bucket_mirror_as_service + [__bucket_mirror_program, 'restore'] + __bucket_mirror_storages
         + ([] if bucket_mirror_time == 'latest' else ['--time=' ~ bucket_mirror_time])
         + (['--hosts-have-data'] if __bucket_mirror_hosts_have_data else []) }}
  register: __bucket_mirror_restored
  changed_when: true
  vars:
    __bucket_mirror_hosts_have_data: >-
      {{ groups.all | map('extract', hostvars) | selectattr('__cluster_seen.stores', 'defined') | map(attribute='__cluster_seen.stores') is any }}

- name: Refuse to recover while a host of the old cluster responds
  ansible.builtin.import_role:
    name: remote_storage
    tasks_from: former_hosts

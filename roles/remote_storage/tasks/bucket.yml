- name: Migrate the objects of the old prefix
  ansible.builtin.include_tasks: migrate.yml
  when: __remote_storage_old_prefix is defined and not ansible_check_mode

- name: Create the bucket and verify that the services can use it
  s3_bucket:
    bucket: "{{ remote_storage_bucket }}"
    region: "{{ remote_storage_region }}"
    endpoint: "{{ remote_storage_endpoint }}"
    access_key: "{{ '' if remote_storage_credential_process else remote_storage_access_key }}"
    secret_key: "{{ '' if remote_storage_credential_process else remote_storage_secret_key }}"
    session_token: "{{ remote_storage_session_token }}"
    credential_process: "{{ remote_storage_credential_process }}"
    ca_certificate: "{{ remote_storage_ca_certificate }}"
    user: "{{ cluster_user }}"
    prefix: "{{ remote_storage_prefix }}"
    # Not those in the mesh: another cluster made from a copy of the inventory has the same.
    pageservers: "{{ cluster_topology.pageservers | map(attribute='outside_host') | unique }}"
    hosts: "{{ cluster_topology.hosts }}"
    password_key: "{{ remote_storage_password_key }}"
    epoch: "{{ cluster_epoch }}"
    runs: "{{ groups.all | map('extract', hostvars) | selectattr('__cluster_seen.stores', 'defined') | map(attribute='__cluster_seen.stores') is any }}"
    take_over: "{{ remote_storage_take_over }}"
    encrypted: "{{ remote_storage_encryption | length > 0 }}"
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
  when: not remote_storage_local_path and not ansible_check_mode
  tags: [remote_storage, remote_storage_bucket]

- name: Check the root key against the bucket
  ansible.builtin.include_tasks:
    file: root_key.yml
    apply:
      tags: [remote_storage, remote_storage_bucket]
  when: remote_storage_encryption | length > 0 and not ansible_check_mode
  tags: [remote_storage, remote_storage_bucket]

- name: Install the credentials of both buckets, and the admin commands
  neon_files:
    files: "{{ __bucket_mirror_files + __bucket_mirror_commands }}"

- name: Create the mirror's bucket and verify that the service can use it
  s3_bucket:
    bucket: "{{ bucket_mirror_bucket }}"
    region: "{{ bucket_mirror_region }}"
    endpoint: "{{ bucket_mirror_endpoint }}"
    access_key: "{{ bucket_mirror_access_key }}"
    secret_key: "{{ bucket_mirror_secret_key }}"
    ca_certificate: "{{ bucket_mirror_ca_certificate }}"
    prefix: "{{ bucket_mirror_prefix }}"
    user: "{{ cluster_user }}"
    claim: false
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
  when: not bucket_mirror_local_path and not ansible_check_mode

- name: The store serves its one identity
  hosts: object_store
  roles:
    - role: neon_services # for a Python with boto3
  tasks:
    - name: Have a bucket, and write and read
      s3_bucket:
        bucket: neon
        endpoint: http://{{ ansible_host }}:8333
        access_key: "{{ remote_storage_access_key }}"
        secret_key: "{{ remote_storage_secret_key }}"
      vars:
        ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"

    - name: Be refused with another key
      s3_bucket:
        bucket: neon
        endpoint: http://{{ ansible_host }}:8333
        access_key: "{{ remote_storage_access_key }}"
        secret_key: another
        timeout_s: 1
      vars:
        ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
      register: refused
      failed_when: refused is not failed or refused.msg is not search("rejects the keys")

    - name: Find the inner services closed to other hosts
      ansible.builtin.wait_for:
        host: "{{ ansible_host }}"
        port: "{{ item }}"
        timeout: 1
      register: inner
      failed_when: inner is not failed
      loop: [8888, 9333, 8080]

    - name: Find them closed on this host, too, to whoever has no key
      ansible.builtin.script:
        cmd: intruder.py
        executable: "{{ neon_services_release_dir }}/bin/python3"
      register: taken
      changed_when: false
      failed_when: taken.rc != 0 or taken.stdout | trim | length > 0

    - name: Find the keys in no command line
      ansible.builtin.command:
        argv: [pgrep, --full, --list-full, "{{ remote_storage_secret_key }}"]
      register: found
      changed_when: false
      failed_when: found.stdout_lines | reject('search', 'pgrep') | list | length > 0

    - name: Survive
      ansible.builtin.include_tasks: ../shared/tasks/survive.yml
      vars:
        unit: object_store.service
        url: http://127.0.0.1:8333/healthz

    - name: Find the bucket where it was
      s3_bucket:
        bucket: neon
        endpoint: http://{{ ansible_host }}:8333
        access_key: "{{ remote_storage_access_key }}"
        secret_key: "{{ remote_storage_secret_key }}"
      vars:
        ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
      register: again
      failed_when: again is failed or again is changed

# Change the root key of an encrypted cluster and its mirror. Put the new one into remote_storage_encryption_key, and keep the old one
# until this has ended:
#
#   ansible-playbook playbooks/rotate_root_key.yml -i inventory/mine
#
# With remote_storage_encryption_key_command, run it once while the command prints both keys, and again when it prints only the new one.
# No service restarts, and no data are copied. It needs every host. Run it again to finish an interrupted run.
#
# More: docs/operate/encryption.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  tasks:
    - name: Refuse a partial run
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Validate the inventory
      ansible.builtin.import_role:
        name: cluster
        tasks_from: validate
      run_once: true

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Rotate the root key
  hosts: safekeepers:pageservers:control_plane:bucket_mirror
  gather_facts: false
  become: true
  any_errors_fatal: true # a host without the new key could not read what the others write
  roles:
    - role: remote_storage
  vars:
    __has_key_file: "{{ remote_storage_encryption_key | length > 0 and cluster_machine.leader }}"
    __has_key_store: "{{ inventory_hostname in groups.control_plane[:1] + groups.bucket_mirror | default([]) and not ansible_check_mode }}"
    __key_file: "{{ remote_storage_root_key_files | first | dict2items | rejectattr('key', 'eq', 'fixed') | items2dict }}"
  tasks:
    - name: Refuse to go on without a host
      ansible.builtin.assert:
        that: ansible_play_hosts_all | difference(ansible_play_hosts) | length == 0
        fail_msg: "Every host is needed, and these are unreachable: {{ ansible_play_hosts_all | difference(ansible_play_hosts) | join(', ') }}"
        quiet: true
      run_once: true

    - name: Check that the inventory has a root key
      ansible.builtin.assert:
        that: remote_storage_encryption | length > 0
        fail_msg: The cluster has no remote_storage_encryption_key. playbooks/encrypt.yml turns encryption on
        quiet: true
      run_once: true

    - name: Look for the installed root keys
      ansible.builtin.stat:
        path: "{{ remote_storage_root_keys_file }}"
        get_checksum: false
      register: __found
      when: __has_key_file

    - name: Refuse a host without a root key
      ansible.builtin.assert:
        that: __found.stat.exists
        fail_msg: "{{ inventory_hostname }} has no root key yet: first run site.yml with the old key"
        quiet: true
      when: __has_key_file

    - name: Read the installed root keys
      ansible.builtin.slurp:
        src: "{{ remote_storage_root_keys_file }}"
      register: __installed
      when: __has_key_file
      no_log: true

    - name: Add the new root key
      neon_files:
        files: "{{ [__key_file | combine({'content': __keys | join('\n') ~ '\n'})] }}"
      vars:
        __keys: "{{ (__key_file.content.split() + (__installed.content | b64decode).split()) | unique }}"
      when: __has_key_file

    - name: Wrap all data keys by the new root key
      ansible.builtin.command: /usr/local/sbin/neon-keys rewrap
      register: __wrapped
      changed_when: not __wrapped.stdout.startswith('0 keys')
      when: __has_key_store

    - name: Remove the old root key
      neon_files:
        files: ["{{ __key_file }}"]
      when: __has_key_file

    - name: Delete the data keys that the old root key has wrapped
      ansible.builtin.command: /usr/local/sbin/neon-keys retire
      register: __retired
      changed_when: not __retired.stdout.startswith('0 keys')
      when: __has_key_store

    - name: Report the root key
      ansible.builtin.debug:
        msg: "{{ __retired.stdout.partition('; ')[2] }}"
      when: __has_key_store

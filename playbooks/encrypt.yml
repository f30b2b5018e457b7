# Migrate a running cluster to encryption at rest. In the inventory, set remote_storage_encryption_key and a new, empty
# remote_storage_prefix. Then name the prefix of until now, which may be empty:
#
#   ansible-playbook playbooks/encrypt.yml -i inventory/mine -e old_prefix=production
#
# It copies and encrypts all objects, makes the old prefix read-only, copies the rest, and restarts the services on the new prefix.
# Commits go on. Run it again to finish an interrupted run. The old prefix is left for you to delete.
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

- name: Check that the cluster can be migrated
  hosts: safekeepers:pageservers:control_plane
  gather_facts: false
  become: true
  any_errors_fatal: true
  roles:
    - role: remote_storage
  tasks:
    - name: Refuse to go on without a host
      ansible.builtin.assert:
        that: ansible_play_hosts_all | difference(ansible_play_hosts) | length == 0
        fail_msg: "Every host is needed, and these are unreachable: {{ ansible_play_hosts_all | difference(ansible_play_hosts) | join(', ') }}"
        quiet: true
      run_once: true

    - name: Check the root key and the prefixes
      ansible.builtin.assert:
        that:
          - remote_storage_encryption | length > 0
          - old_prefix is defined and old_prefix | string | trim('/') != remote_storage_prefix | trim('/')
        fail_msg: Set remote_storage_encryption_key and a new remote_storage_prefix, and name the old prefix with -e old_prefix=PREFIX
        quiet: true
      run_once: true

- name: Migrate the objects and deploy the cluster on the new prefix
  ansible.builtin.import_playbook: ../site.yml
  vars:
    __remote_storage_old_prefix: "{{ old_prefix | string }}"

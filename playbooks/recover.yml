# Disaster recovery: rebuild the cluster on new hosts when only the bucket is left.
#
#   ansible-playbook playbooks/recover.yml -i inventory/mine
#   ansible-playbook playbooks/recover.yml -i inventory/mine -e bucket_mirror_time=latest     from the mirror, into an empty prefix
#
# The inventory lists the new hosts, under any names, with the old node IDs (safekeeper_node_id, pageserver_node_id) and the same
# control_plane_password_key. The playbook refuses to start while an old host responds, and names that host. It also reports which
# cluster_epoch to set. The epoch prevents split brain: it fences old hosts that were only partitioned, so they stop when they return.
#
# Projects, branches, endpoints, passwords and connection strings are preserved. At the end it reports, for each branch, up to which LSN
# it was recovered and up to which LSN commits are lost. Run it again to finish an interrupted run; it prints the same report.
# With ACME it first orders a new certificate, so the CA and the DNS provider must be reachable.
#
# More: docs/operate/recover.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  tasks:
    # Otherwise the bucket could be taken over without asking who has it.
    - name: Refuse a partial run
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Check that there is a mirror to recover from
      ansible.builtin.assert:
        that: bucket_mirror_time is not defined or groups.bucket_mirror | default([]) | length > 0
        fail_msg: bucket_mirror_time needs a host in the group bucket_mirror. It may be a new one, with the old mirror's bucket
        quiet: true
      run_once: true

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Check that the old cluster is down
  hosts: "{{ (groups.object_store | default([]) + groups.pageservers | default([])) | first | default([]) }}"
  gather_facts: false
  tasks:
    - name: Refuse to recover while a host of the old cluster responds
      ansible.builtin.import_role:
        name: remote_storage
        tasks_from: former_hosts
      when: bucket_mirror_time is not defined # else after the restore, which brings the list of hosts

- name: Deploy the cluster from the existing bucket
  ansible.builtin.import_playbook: ../site.yml
  vars:
    remote_storage_take_over: true
    # The disaster may have hit these too, and the databases can come back without them.
    cluster_tolerated_outages: "{{ ['alertmanager', 'backups', 'identity_provider'] + ([] if bucket_mirror_time is defined else ['mirror']) }}"

- name: Report recovered and lost data
  hosts: control_plane
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: Report recovered and lost data
      ansible.builtin.include_role:
        name: nodes
        tasks_from: losses
      run_once: true

    - name: Report the restore point
      ansible.builtin.debug:
        msg: "{{ hostvars[groups.bucket_mirror | first].__bucket_mirror_restored.stdout_lines }}"
      when: bucket_mirror_time is defined and not ansible_check_mode
      run_once: true

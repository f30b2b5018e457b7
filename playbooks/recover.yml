# Disaster recovery: rebuild the cluster on new hosts when only the bucket is left.
#
#   ansible-playbook playbooks/recover.yml -i inventory/mine
#
# The inventory lists the new hosts, under any names, with the old node IDs (safekeeper_node_id, pageserver_node_id) and the same
# control_plane_password_key. The playbook refuses to start while an old host responds, and names that host. It also reports which
# cluster_epoch to set. The epoch prevents split brain: it fences old hosts that were only partitioned, so they stop when they return.
#
# Projects, branches, endpoints, passwords and connection strings are preserved. At the end it reports, for each branch, up to which LSN
# it was recovered and up to which LSN commits are lost. Run it again to finish an interrupted run; it prints the same report.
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

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Check that the old cluster is down
  hosts: "{{ (groups.object_store | default([]) + groups.pageservers | default([])) | first | default([]) }}"
  gather_facts: false
  roles:
    - role: remote_storage
  tasks:
    - name: Refuse to recover while a host of the old cluster responds
      neon_former_hosts:
        store:
          endpoint: "{{ remote_storage_endpoint }}"
          region: "{{ remote_storage_region }}"
          bucket: "{{ remote_storage_bucket }}"
          prefix: "{{ remote_storage_prefix }}"
          access_key: "{{ '' if remote_storage_credential_process else remote_storage_access_key }}"
          secret_key: "{{ '' if remote_storage_credential_process else remote_storage_secret_key }}"
          session_token: "{{ remote_storage_session_token }}"
          credential_process: "{{ remote_storage_credential_process }}"
          ca_certificate: "{{ remote_storage_ca_certificate }}"
        ours: "{{ cluster_topology.hosts }}"
        others: "{{ remote_storage_other_hosts }}"
        epoch: "{{ cluster_epoch }}"
        password_key: "{{ remote_storage_password_key }}"
      when: not remote_storage_local_path

- name: Deploy the cluster from the existing bucket
  ansible.builtin.import_playbook: ../site.yml
  vars:
    remote_storage_take_over: true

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

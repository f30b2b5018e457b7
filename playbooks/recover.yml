# Everything is gone but the bucket: bring the cluster back on new hosts. Use it like this:
#
#   ansible-playbook playbooks/recover.yml -i inventory/mine
#
# The inventory has the new hosts, whatever their names, with the numbers (safekeeper_node_id, pageserver_node_id) that the old ones had,
# and the same control_plane_password_key. While an old host answers nothing begins, and it says which. It also says which cluster_epoch
# the inventory must have: by that number old hosts that were only cut off see, when they come back, that they must not go on.
#
# Projects, branches, endpoints, passwords and connection strings are as before. At the end it says for each branch up to which LSN it is
# kept, and up to which it is lost. Run it again to finish a run that was cut off; it says the same again.
#
# More: docs/operate/recover.md

- name: Judge what is asked for
  hosts: all
  gather_facts: false
  tasks:
    # Otherwise the bucket could be taken over without asking who has it.
    - name: Refuse to do only a part of it
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Find out whether the old cluster is gone
  hosts: "{{ (groups.object_store | default([]) + groups.pageservers | default([])) | first | default([]) }}"
  gather_facts: false
  roles:
    - role: remote_storage
  tasks:
    - name: Refuse while one of its hosts answers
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

- name: Take over the bucket
  ansible.builtin.import_playbook: ../site.yml
  vars:
    remote_storage_take_over: true

- name: Say what is kept and what is lost
  hosts: control_plane
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: Say what is kept and what is lost
      ansible.builtin.include_role:
        name: nodes
        tasks_from: losses
      run_once: true

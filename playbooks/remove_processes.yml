# After you have lowered pageserver_processes in the inventory: drain and remove the surplus processes, while the cluster serves clients.
#
#   ansible-playbook playbooks/remove_processes.yml -i inventory/mine
#
# Then run site.yml. After an interrupted run, run this again.
#
# More: docs/operate/remove-host.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  run_once: true
  tasks:
    - name: Refuse a partial run
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Validate the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

# An unreachable host keeps its processes: if they were deregistered, they would register again when it comes back.
- name: Find the surplus processes
  hosts: pageservers
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: List the pageserver units
      ansible.builtin.find:
        paths: /etc/systemd/system
        patterns: pageserver@*.service
      register: __units

    - name: Compare them with the inventory
      ansible.builtin.set_fact:
        __surplus: >-
          {{ __units.files | map(attribute='path') | map('basename')
             | neon_surplus_processes(cluster_topology.pageservers | map(attribute='id'), pageserver_node_id) }}

- name: Drain and deregister the surplus processes
  hosts: control_plane
  any_errors_fatal: true
  roles:
    - role: cluster
  tasks:
    - name: Drain and deregister the surplus processes
      ansible.builtin.include_role:
        name: nodes
        tasks_from: remove
      vars:
        nodes_removed: "{{ __host }}"
        nodes_removed_processes: "{{ hostvars[__host].__surplus }}"
      when: hostvars[__host].__surplus | default([]) | length > 0
      loop: "{{ groups.pageservers }}"
      loop_control:
        loop_var: __host
      run_once: true

- name: Uninstall the surplus processes
  hosts: pageservers
  become: true
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: Stop and remove the processes, and delete their cached layers
      neon_uninstall:
        units: "{{ __surplus | map('regex_replace', '.+', 'pageserver@\\g<0>.service') }}"
        config_dir: "{{ cluster_config_dir }}"
        purge: true
      when: __surplus | length > 0

    - name: Delete their configuration
      ansible.builtin.file:
        path: "{{ cluster_config_dir }}/pageserver-{{ item }}"
        state: absent
      loop: "{{ __surplus }}"

    - name: Report the next step
      ansible.builtin.debug:
        msg: "{{ 'Removed pageservers ' ~ __surplus | join(', ') ~ '. Now run site.yml' if __surplus else 'No surplus processes' }}"

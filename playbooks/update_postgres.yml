# Bring another build of the same Postgres major to the cluster, such as a security update, one host at a time. Use it like this:
#
#   ansible-playbook playbooks/update_postgres.yml -i inventory/mine
#
# That takes the newest build that apt offers; -e postgres_update_to=15.20-0+deb12u1 takes this one, which may be an older one, too.
# With --check it only names the old and the new build.
#
# Libraries for the new build are made and sent first, beside those of the old one. Then each host gets the package, and its computes
# start anew. When that fails on a host, the old build is put back there, and the other hosts stay as they are. Run it again to finish
# a run that was cut off; where that has installed the new build already, postgres_update_to is the way back.
#
# More: docs/operate/update-postgres.md

- name: Judge the inventory
  hosts: all
  gather_facts: false
  run_once: true
  tasks:
    - name: Judge the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Prepare everything while the old build serves
  hosts: pageservers:computes
  become: true
  serial: 1 # several of these may be one machine
  tasks:
    - name: Have the packages of the old and of the new build
      ansible.builtin.include_role:
        name: postgres
        tasks_from: prepare

    - name: Build the libraries for the new build
      ansible.builtin.include_role:
        name: neon_services
        tasks_from: build

    - name: Look whether the services are of this clone
      ansible.builtin.stat:
        path: "{{ neon_services_release_dir }}/.complete"
      register: release

    - name: Refuse to mix two changes
      ansible.builtin.assert:
        that: release.stat.exists
        fail_msg: "This version is not what runs on {{ inventory_hostname }}: run site.yml first, then this playbook"
        quiet: true

    - name: Send the libraries, beside those of the old build
      ansible.builtin.include_role:
        name: neon_services
        tasks_from: install

- name: Change the build, one host at a time
  hosts: pageservers:computes
  become: true
  serial: 1
  tasks:
    - name: Change the build, and put back the old one when something fails
      when: not ansible_check_mode
      block:
        - name: Install the new build
          ansible.builtin.include_role:
            name: postgres
            tasks_from: switch
          vars:
            postgres_build: "{{ postgres_wanted }}"

        - name: Start the compute on it
          ansible.builtin.include_role:
            name: compute
          when: compute_tenant_id is defined

        - name: Suspend the endpoints of the old build
          ansible.builtin.include_role:
            name: compute_agent
            tasks_from: suspend
          when: inventory_hostname in (groups | neon_topology(hostvars)).compute_agents | map(attribute='name')

        - name: See that endpoints start on it, those that ran or else any one
          ansible.builtin.include_role:
            name: nodes
            tasks_from: wake
          when: compute_agent_endpoints.json is defined
          vars:
            __nodes_endpoints: "{{ compute_agent_endpoints.json.endpoints }}"
            nodes_woken: "{{ (__nodes_endpoints | selectattr('state', 'eq', 'active') | list or __nodes_endpoints[:1]) | map(attribute='endpoint_id') }}"

        - name: Commit and read as a client would
          ansible.builtin.include_role:
            name: compute
            tasks_from: verify
          when: compute_tenant_id is defined
      rescue:
        - name: Put back the old build
          ansible.builtin.include_role:
            name: postgres
            tasks_from: switch
          vars:
            postgres_build: "{{ postgres_before }}"

        - name: Start the compute on the old build
          ansible.builtin.include_role:
            name: compute
          when: compute_tenant_id is defined

        - name: Have endpoints start on the old build when somebody connects
          ansible.builtin.include_role:
            name: compute_agent
            tasks_from: suspend
          when: inventory_hostname in (groups | neon_topology(hostvars)).compute_agents | map(attribute='name')

        - name: Say what happened
          ansible.builtin.fail:
            msg: >-
              Postgres {{ postgres_wanted }} does not work on {{ inventory_hostname }}, for the reason above. The host has
              {{ postgres_before }} again, and hosts after it were not touched.

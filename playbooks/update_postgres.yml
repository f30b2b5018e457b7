# Rolling upgrade to another build of each Postgres major version, such as a security update, one host at a time:
#
#   ansible-playbook playbooks/update_postgres.yml -i inventory/mine
#
# It installs the newest build that apt offers; -e postgres_update_to=15.20-0+deb12u1 selects a build, which may also be an older one.
# Other majors then keep their builds. With --check it only reports the old and the new build.
#
# Libraries for the new build are built and installed first, alongside the old ones. Then each host gets the package, and its computes
# restart. If that fails on a host, the host is rolled back to the old build and the other hosts are not touched. Run it again to finish
# an interrupted run; to roll back a host on which that run already installed the new build, set postgres_update_to.
#
# More: docs/operate/update-postgres.md

- name: Validate the inventory
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  run_once: true
  tasks:
    - name: Validate the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Prepare the update while the old build keeps running
  hosts: pageservers:computes
  become: true
  serial: 1 # several of these may be one machine
  tasks:
    - name: Download the packages of the old and the new build
      ansible.builtin.include_role:
        name: postgres
        tasks_from: prepare

    - name: Build the libraries for the new build
      ansible.builtin.include_role:
        name: neon_services
        tasks_from: build

    - name: Check whether this release is deployed
      ansible.builtin.stat:
        path: "{{ neon_services_release_dir }}/.complete"
      register: release

    - name: Refuse to update Postgres before this release is deployed
      ansible.builtin.assert:
        that: release.stat.exists
        fail_msg: "This release is not deployed on {{ inventory_hostname }}: run site.yml first, then this playbook"
        quiet: true

    - name: Install the new libraries alongside the old ones
      ansible.builtin.include_role:
        name: neon_services
        tasks_from: install

- name: Update Postgres one host at a time
  hosts: pageservers:computes
  become: true
  serial: 1
  tasks:
    - name: Switch to the new build, and roll back on failure
      when: not ansible_check_mode and postgres_wanted | length > 0
      block:
        - name: Install the new build
          ansible.builtin.include_role:
            name: postgres
            tasks_from: switch
          loop: "{{ postgres_wanted }}"
          loop_control:
            loop_var: postgres_build

        - name: Check that a compute starts on the new build, before endpoints are suspended
          ansible.builtin.include_role:
            name: postgres
            tasks_from: probe
          when: inventory_hostname in (groups | neon_topology(hostvars)).compute_agents | map(attribute='name')

        - name: Start the compute on the new build
          ansible.builtin.include_role:
            name: compute
          when: compute_tenant_id is defined

        - name: Suspend the endpoints of the old build
          ansible.builtin.include_role:
            name: compute_agent
            tasks_from: suspend
          when: inventory_hostname in (groups | neon_topology(hostvars)).compute_agents | map(attribute='name')

        - name: Check that endpoints start on the new build (those that were active, or else any one)
          ansible.builtin.include_role:
            name: nodes
            tasks_from: wake
          when: compute_agent_endpoints.json is defined
          vars:
            __nodes_endpoints: "{{ compute_agent_endpoints.json.endpoints }}"
            nodes_woken: "{{ (__nodes_endpoints | selectattr('state', 'eq', 'active') | list or __nodes_endpoints[:1]) | map(attribute='endpoint_id') }}"

        - name: Check that this host's standbys start, too
          ansible.builtin.include_role:
            name: compute_agent
            tasks_from: check_starts
          when: compute_agent_endpoints.json is defined

        - name: Verify that a client can commit and read
          ansible.builtin.include_role:
            name: compute
            tasks_from: verify
          when: compute_tenant_id is defined
      rescue:
        - name: Roll back to the old build
          ansible.builtin.include_role:
            name: postgres
            tasks_from: switch
          loop: "{{ postgres_before }}"
          loop_control:
            loop_var: postgres_build

        - name: Start the compute on the old build
          ansible.builtin.include_role:
            name: compute
          when: compute_tenant_id is defined

        - name: Suspend the endpoints, so that the next connection starts them on the old build
          ansible.builtin.include_role:
            name: compute_agent
            tasks_from: suspend
          when: inventory_hostname in (groups | neon_topology(hostvars)).compute_agents | map(attribute='name')

        - name: Report the rollback
          ansible.builtin.fail:
            msg: >-
              Postgres {{ postgres_wanted | join(' or ') }} does not work on {{ inventory_hostname }}, for the reason above. The host was rolled back to
              {{ postgres_before | join(' and ') }}, and the remaining hosts were not touched.

# Prove that a cluster works, and change nothing: every service answers by its own name, and a client of every compute commits
# and reads. Use it like this, whenever you want to know:
#
#   ansible-playbook playbooks/verify.yml -i inventory/mine
#
# site.yml ends with the same proof by SQL.

- name: Judge the inventory
  hosts: all
  gather_facts: false
  run_once: true
  tasks:
    - name: Refuse a dry run
      ansible.builtin.assert:
        that: not ansible_check_mode
        fail_msg: With --check nobody would be asked. Run it without; it changes nothing
        quiet: true

    - name: Judge the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

- name: The mesh carries packets of full size
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies
  gather_facts: false
  become: true
  tasks:
    - name: Ping the other machines
      neon_mesh_ping:
        peers: "{{ __mesh.peers | map(attribute='address') | list }}"
      when: __mesh | length > 0
      vars:
        __mesh: "{{ groups | neon_mesh(hostvars, inventory_hostname) }}"

- name: Every service runs
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies
  gather_facts: false
  tasks:
    - name: Ask systemd for those that nobody asks below
      ansible.builtin.command:
        argv: "{{ ['systemctl', 'is-active'] + __units }}"
      register: running
      changed_when: false
      failed_when: running.stdout_lines | unique != ['active']
      vars:
        __units: "{{ groups | neon_units(hostvars, [inventory_hostname]) | reject('match', 'prometheus') }}"

- name: Every service answers by its own name
  hosts: storage_broker:safekeepers:pageservers
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: Ask the broker
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ storage_broker_port | default(50051) }}/status
      when: inventory_hostname in groups['storage_broker']

    # The services work with any one broker, so a blocked path to another would show only when it is needed.
    - name: Check that this host reaches every broker
      ansible.builtin.uri:
        url: "{{ item }}/status"
        use_proxy: false
      loop: "{{ cluster_topology.broker_endpoint | split(',') }}"
      when:
        - groups['storage_broker'] | length > 1
        - inventory_hostname in groups['safekeepers'] + groups['pageservers']

    - name: Ask the safekeeper
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ safekeeper_http_port | default(7676) }}/v1/status
        return_content: true
      register: safekeeper
      failed_when: safekeeper is failed or safekeeper.json.id != safekeeper_node_id | int or safekeeper.json.wal_refused is string
      when: inventory_hostname in groups['safekeepers']

    - name: Ask for the safekeeper's metrics
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ safekeeper_http_port | default(7676) }}/metrics
        return_content: true
      register: metrics
      when: inventory_hostname in groups['safekeepers']

    - name: See that its timelines are whole, and that the others have their commits
      ansible.builtin.assert:
        that: __faults | length == 0
        fail_msg: "{{ __faults | join(', ') }}: see DataDamaged and SafekeepersDiverged in docs/operate/alerts.md"
        quiet: true
      when: inventory_hostname in groups['safekeepers']
      vars:
        __faults: "{{ metrics.content | regex_findall('(?m)^safekeeper_(?:broken|diverged)_timelines [1-9].*') }}"

    - name: Ask the pageserver
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ pageserver_http_port | default(9898) }}/v1/status
        return_content: true
      register: pageserver
      failed_when: pageserver is failed or pageserver.json.id != pageserver_node_id | int
      until: pageserver.json.unavailable is not defined # it may have started just now
      retries: 5
      delay: 2
      when: inventory_hostname in groups['pageservers']

- name: A control plane answers, and says how clients connect
  hosts: control_plane
  become: true
  tasks:
    - name: Ask how clients connect to the first project
      ansible.builtin.import_role:
        name: projects
        tasks_from: connection
      run_once: true

- name: The first project answers through every proxy
  hosts: proxies
  become: true
  vars:
    neon_services_release_dir: "{{ (releases.files | sort(attribute='mtime') | last).path }}"
  tasks:
    - name: Find the programs on this host
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Commit and read
      ansible.builtin.import_role:
        name: projects
        tasks_from: verify
      when: neon_projects | default([]) | length > 0

- name: A client of every compute commits and reads
  hosts: computes
  become: true
  vars:
    neon_services_release_dir: "{{ (releases.files | sort(attribute='mtime') | last).path }}"
  tasks:
    - name: Find the programs on this host
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Commit and read
      ansible.builtin.import_role:
        name: compute
        tasks_from: verify
      when: compute_tenant_id is defined

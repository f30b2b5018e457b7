# Health check: verify that every service responds with the expected node ID, and that a client can commit and read on every compute.
# It changes nothing, so you can run it at any time:
#
#   ansible-playbook playbooks/verify.yml -i inventory/mine
#
# site.yml ends with the same SQL check.

- name: Validate the inventory
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  run_once: true
  tasks:
    - name: Refuse a dry run
      ansible.builtin.assert:
        that: not ansible_check_mode
        fail_msg: With --check no service would be checked. Run this playbook without --check; it changes nothing
        quiet: true

    - name: Validate the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

- name: Check that the mesh carries full-size packets
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  gather_facts: false
  become: true
  vars:
    __mesh: "{{ groups | neon_mesh(hostvars, inventory_hostname) }}"
  tasks:
    # A silent peer that Ansible reaches, and whose mesh is up, is behind a firewall. The checks below would blame its services.
    - name: List the addresses of the interfaces that are up
      ansible.builtin.command:
        argv: [ip, -oneline, address, show, up]
      register: __addresses
      changed_when: false
      when: __mesh | length > 0

    - name: Ping the other machines
      neon_mesh_ping:
        peers: "{{ __mesh.peers | map(attribute='address') | list }}"
        running: "{{ __mesh.peers | selectattr('address', 'in', __listed | regex_findall('inet ([0-9.]+)/')) | list }}"
      when: __mesh | length > 0
      vars:
        __listed: "{{ ansible_play_hosts | map('extract', hostvars) | map(attribute='__addresses.stdout', default='') | join(' ') }}"

- name: Check that every service is running
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  gather_facts: false
  vars:
    __units: "{{ groups | neon_units(hostvars, [inventory_hostname]) | reject('match', 'prometheus') }}"
  tasks:
    - name: Check that the systemd units are active
      ansible.builtin.command:
        argv: "{{ ['systemctl', 'is-active'] + __units }}"
      register: running
      changed_when: false
      failed_when: running.stdout_lines | length != __units | length

    - name: Name the units that are not active
      ansible.builtin.assert:
        that: __inactive | length == 0
        fail_msg: "Not running: {{ __inactive | join(', ') }}. See journalctl -u UNIT on {{ inventory_hostname }}"
        quiet: true
      vars:
        __inactive: "{{ __units | zip(running.stdout_lines) | rejectattr(1, 'eq', 'active') | map('first') }}"

- name: Check the status and identity of every storage service
  hosts: storage_broker:safekeepers:pageservers
  gather_facts: false
  module_defaults:
    ansible.builtin.uri: {use_proxy: false} # the login's HTTP proxy does not lead into the cluster
  roles:
    - role: cluster
  tasks:
    - name: Check the broker's status
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ storage_broker_port | default(cluster_defaults.storage_broker_port) }}/status
      when: inventory_hostname in groups['storage_broker']

    # The services work with any one broker, so a blocked path to another would show only when it is needed.
    - name: Check that this host reaches every broker
      ansible.builtin.uri:
        url: "{{ item }}/status"
      loop: "{{ cluster_topology.broker_endpoint | split(',') }}"
      when:
        - groups['storage_broker'] | length > 1
        - inventory_hostname in groups['safekeepers'] + groups['pageservers']

    - name: Check the safekeeper's status
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ safekeeper_http_port | default(cluster_defaults.safekeeper_http_port) }}/v1/status
        return_content: true
      register: safekeeper
      failed_when: safekeeper is failed or safekeeper.json.id != safekeeper_node_id | int or safekeeper.json.wal_refused is string
      when: inventory_hostname in groups['safekeepers']

    - name: Fetch the safekeeper's metrics
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ safekeeper_http_port | default(cluster_defaults.safekeeper_http_port) }}/metrics
        return_content: true
      register: metrics
      when: inventory_hostname in groups['safekeepers']

    - name: Check that no timeline of the safekeeper is corrupt or diverged
      ansible.builtin.assert:
        that: __faults | length == 0
        fail_msg: "{{ __faults | join(', ') }}: see DataDamaged and SafekeepersDiverged in docs/operate/alerts.md"
        quiet: true
      when: inventory_hostname in groups['safekeepers']
      vars:
        __faults: "{{ metrics.content | regex_findall('(?m)^safekeeper_(?:broken|diverged)_timelines [1-9].*') }}"

    - name: Check the pageserver's status
      ansible.builtin.uri:
        url: http://{{ cluster_local_address }}:{{ item.http_port }}/v1/status
        return_content: true
      register: pageserver
      failed_when: pageserver is failed or pageserver.json.id != item.id
      until: pageserver.json.unavailable is not defined # it may have started just now
      retries: 5
      delay: 2
      loop: "{{ cluster_topology.pageservers | selectattr('name', 'eq', inventory_hostname) }}"
      loop_control:
        label: "{{ item.id }}"

- name: Check that a control plane returns connection details
  hosts: control_plane
  become: true
  tasks:
    - name: Get the connection details of the first project
      ansible.builtin.import_role:
        name: projects
        tasks_from: connection
      run_once: true

- name: Verify the first project through every proxy
  hosts: proxies
  become: true
  vars:
    neon_services_release_dir: "{{ (releases.files | sort(attribute='mtime') | last).path }}"
  tasks:
    - name: Find the installed releases
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Run a test commit and read
      ansible.builtin.import_role:
        name: projects
        tasks_from: verify
      when: neon_projects | default([]) | length > 0

- name: Verify that every compute commits and reads
  hosts: computes
  become: true
  vars:
    neon_services_release_dir: "{{ (releases.files | sort(attribute='mtime') | last).path }}"
  tasks:
    - name: Find the installed releases
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Run a test commit and read
      ansible.builtin.import_role:
        name: compute
        tasks_from: verify
      when: compute_tenant_id is defined

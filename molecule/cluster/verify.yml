- name: A run that changes nothing asks little of each host
  hosts: all
  gather_facts: false
  vars:
    limit: 25
    log: "{{ lookup('ansible.builtin.file', lookup('ansible.builtin.env', 'ANSIBLE_LOG_PATH')) }}"
    second_run: "{{ (log.split('PLAY [Run preflight checks before the first change]') | last).split('PLAY RECAP') | first }}"
    asked: "{{ second_run | regex_findall('<' ~ ansible_host ~ '> SSH: EXEC') | length }}"
  tasks:
    - name: Count the remote commands
      ansible.builtin.assert:
        that: asked | int > 0 and asked | int <= limit
        success_msg: "{{ asked }} remote commands"
        fail_msg: "{{ asked }} remote commands, and {{ limit }} are allowed"

- name: Clients write
  ansible.builtin.import_playbook: write.yml

- name: Those who use a port reach it
  hosts: all
  gather_facts: false
  tasks:
    - name: Reach what this host uses
      ansible.builtin.wait_for:
        host: "{{ hostvars[item.0].ansible_host if item.1 in clients else hostvars | neon_address(item.0) }}"
        port: "{{ item.1 }}"
        timeout: 5
      loop: "{{ uses | selectattr('2') | list }}"
      loop_control:
        label: "{{ item.0 }}:{{ item.1 }}"

    - name: Be refused by what it does not
      ansible.builtin.wait_for:
        host: "{{ hostvars[item.0].ansible_host if item.1 in clients else hostvars | neon_address(item.0) }}"
        port: "{{ item.1 }}"
        timeout: 2
      loop: "{{ uses | rejectattr('2') | rejectattr('0', 'eq', inventory_hostname) | list }}"
      loop_control:
        label: "{{ item.0 }}:{{ item.1 }}"
      register: refused
      failed_when: refused is not failed
  vars:
    clients: [5432, 55433] # which come from outside the mesh
    storage: "{{ inventory_hostname in groups['safekeepers'] + groups['pageservers'] }}"
    uses:
      - [broker1, 50051, "{{ storage }}"]
      - [store1, 8333, "{{ storage or inventory_hostname == 'broker1' }}"]
      - [sk1, 5454, "{{ storage or inventory_hostname in groups['computes'] }}"]
      - [sk1, 7676, "{{ storage or inventory_hostname == 'broker1' }}"]
      - [ps1, 6400, "{{ inventory_hostname in groups['computes'] + groups['safekeepers'] + ['ps1'] }}"]
      - [ps1, 9898, "{{ inventory_hostname in ['ps1', 'broker1'] }}"]
      - [broker1, 1234, "{{ inventory_hostname == 'ps1' }}"]
      - [broker1, 5432, true]
      - [compute1, 3079, "{{ inventory_hostname in groups['safekeepers'] + ['broker1'] }}"]
      - [compute1, 55433, true]
      - [compute1, 3080, "{{ inventory_hostname == 'compute1' }}"]

- name: Without any firewall the hosts still answer nobody outside the mesh but clients
  hosts: all
  gather_facts: false
  tasks:
    - name: Remove the firewall
      ansible.builtin.command:
        argv: [nft, flush, ruleset]
      changed_when: true

    - name: List the ports on which anything listens
      ansible.builtin.command:
        argv: [ss, --no-header, --listening, --tcp, --numeric]
      register: listening
      changed_when: false

    - name: Try them from the lab's network, which is no member
      ansible.builtin.command:
        argv: >-
          {{ ['/usr/bin/python3', playbook_dir ~ '/../../lab', 'run', '/usr/bin/python3', playbook_dir ~ '/files/outsider.py',
              ansible_host, hostvars | neon_address(inventory_hostname)] + ports }}
      register: tried
      changed_when: false
      delegate_to: localhost
      connection: local
      vars:
        ports: "{{ listening.stdout_lines | map('split') | map(attribute=3) | map('regex_replace', '^.*:', '') | unique }}"

    - name: Load the firewall again
      ansible.builtin.systemd_service:
        name: neon-firewall.service
        state: restarted

    - name: Compare
      ansible.builtin.assert:
        that:
          - answers.outside | map('int') | sort == [22] + groups | neon_client_ports(hostvars, inventory_hostname)
          - answers.inside == []
        fail_msg: "from outside {{ answers }}"
        quiet: true
      vars:
        answers: "{{ tried.stdout | from_json }}"

- name: The control plane knows the tenant of the first project
  hosts: broker1
  gather_facts: false
  tasks:
    - name: Ask for all tenants
      neon_api:
        url: http://{{ hostvars | neon_address('broker1') }}:1234/control/v1/project
        token: "{{ (control_plane_password_key | neon_operator_tokens(1)).infra }}"
      register: projects

    - name: See that sign-in is set up for the console's address
      neon_api:
        url: http://{{ hostvars | neon_address('broker1') }}:1234/api/v2/oauth/.well-known/openid-configuration
      register: sign_in
      failed_when: sign_in.json.issuer | default('') != 'https://console.db.test/api/v2/oauth'

- name: What a superuser finds on a compute host opens nothing of another tenant
  hosts: compute1
  gather_facts: false
  vars:
    without: {pages: asks for a token, wal: asks for a token, agent: "401"}
    denied: "permission denied: the token is for another tenant"
    other: "{{ hostvars.broker1.projects.json | rejectattr('tenant_id', 'eq', compute_tenant_id) | first }}"
  tasks:
    - name: Find the programs on this host
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Copy the questions
      ansible.builtin.copy:
        src: stranger.py
        dest: /run/stranger.py
        mode: "0644"

    - name: Ask for its own
      ansible.builtin.include_tasks: tasks/stranger.yml
      vars:
        tenant: "{{ compute_tenant_id }}"
        timeline: "{{ compute_timeline_id }}"
        expected: {with: {pages: answered, wal: answered, agent: "403"}, without: "{{ without }}"}

    - name: Ask for another one's
      ansible.builtin.include_tasks: tasks/stranger.yml
      vars:
        tenant: "{{ other.tenant_id }}"
        timeline: "{{ other.timelines | first }}"
        expected: {with: {pages: "{{ denied }}", wal: "{{ denied }}", agent: "403"}, without: "{{ without }}"}

- name: Superusers of three tenants on one host reach nothing of each other
  hosts: compute1
  gather_facts: false
  vars:
    api: http://{{ hostvars | neon_address('broker1') }}:1234/api/v2
  tasks:
    - name: Have a second project
      neon_project: {api_url: "{{ api }}", api_key_file: &key /etc/neon/ansible-api.key, name: rival}
      delegate_to: broker1

    - name: Ask for the endpoints
      neon_connection: {api_url: "{{ api }}", api_key_file: *key, project: "{{ item }}"}
      loop: [shop, rival]
      register: connections
      delegate_to: broker1
      no_log: true

    - name: Wake them
      ansible.builtin.include_role:
        name: nodes
        tasks_from: wake
      vars:
        nodes_woken: "{{ connections.results | map(attribute='host') | map('split', '.') | map('first') }}"

    - name: Let each try
      ansible.builtin.script:
        cmd: superuser.py {{ hostvars | neon_address(inventory_hostname) }}
        executable: /usr/bin/python3
      register: attempts
      changed_when: false
      failed_when: attempts.rc != 0 or (attempts.stdout | from_json).servers < 3 or (attempts.stdout | from_json).faults != []

# The agent tries settings on a scratch Postgres, and only on a host does that run in the sandbox of its unit.
- name: Settings and roles change through the API
  hosts: compute1
  gather_facts: false
  tasks:
    - name: Change them
      ansible.builtin.script:
        cmd: reconfigure.py http://{{ hostvars | neon_address('broker1') }}:1234/api/v2
        executable: /usr/bin/python3
      changed_when: true
      delegate_to: broker1

    - name: Check them by SQL
      ansible.builtin.include_tasks: tasks/project.yml
      vars:
        statement: >-
          SELECT current_setting('work_mem'), current_setting('max_connections'), string_agg(rolname, ',')
          FROM pg_roles WHERE rolname IN ('clerk', 'guest')
        expected: 9MB|77|clerk

- name: The console and its API work with sandboxed services
  hosts: broker1
  gather_facts: false
  tasks:
    - name: Create a masked branch
      neon_branch:
        api_url: http://{{ hostvars | neon_address('broker1') }}:1234/api/v2
        api_key_file: /etc/neon/ansible-api.key
        project: shop
        name: shared
        masking_rules: [{database_name: neondb, schema_name: public, table_name: orders, column_name: "n", masking_value: "0"}]

    - name: Log in through the proxy, and read what the pages show
      ansible.builtin.script:
        cmd: console.py {{ ansible_host }} console.{{ neon_zone }}
        executable: /usr/bin/python3
      changed_when: true

- name: No secret is where others could see it
  hosts: all
  gather_facts: false
  tasks:
    - name: Search what Ansible has said
      ansible.builtin.include_tasks: tasks/output.yml

    - name: Copy the search
      ansible.builtin.copy:
        src: find_secrets.py
        dest: /run/find_secrets.py
        mode: "0644"

    - name: Search processes, units and the journal
      ansible.builtin.command:
        argv: [/usr/bin/python3, /run/find_secrets.py]
        stdin: "{{ secrets | combine(own_keys) | to_json }}"
      register: search
      changed_when: false
      no_log: true

    - name: Say what was found
      ansible.builtin.assert:
        that: (search.stdout | from_json).found == [] and (search.stdout | from_json).places > 10
        fail_msg: "{{ search.stdout }}"
        quiet: true

    - name: Gather all facts that there are
      ansible.builtin.setup:
      register: facts

    - name: Search them
      ansible.builtin.assert:
        that: found | length == 0
        fail_msg: "The facts have: {{ found | join(', ') }}"
        quiet: true
      vars:
        found: "{{ secrets | combine(own_keys) | dict2items | selectattr('value', 'in', facts | to_json) | map(attribute='key') }}"

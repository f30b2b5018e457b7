# The control node has no headers of this server's Postgres, so the server compiled the libraries.
- name: Compiling left nothing behind
  hosts: server
  gather_facts: false
  tasks:
    - name: Look for compiler, headers and the build
      ansible.builtin.find:
        paths: [/usr/bin, /usr/include, /var/tmp]
        patterns: [gcc*, make, postgresql, neon-libraries-*]
        file_type: any
      register: leftovers
      failed_when: leftovers.matched > 0

- name: A client writes, and reads what it wrote
  hosts: compute-1
  tasks:
    - name: Write and read
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        statements:
          - CREATE TABLE IF NOT EXISTS ledger (entry int PRIMARY KEY, note text)
          - INSERT INTO ledger SELECT n, repeat('x', 100) FROM generate_series(1, 20000) n ON CONFLICT DO NOTHING
          - SELECT count(*) FROM ledger
        expected: "20000"

    - name: Ask which Postgres it is
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        statements: ["SELECT current_setting('server_version_num')::int / 10000"]
        expected: "17"

# What the second of two equal statements needs is in memory, so it can be committed without the pageserver.
- name: A client writes WAL
  hosts: compute-1
  gather_facts: false
  tasks:
    - name: Write WAL
      ansible.builtin.include_tasks: &wal ../cluster/tasks/sql.yml
      vars: &message
        statements: ["SELECT pg_logical_emit_message(true, 'test', repeat('x', 200000)) IS NOT NULL"]
        expected: t

- name: Two services fail
  hosts: server
  gather_facts: false
  tasks:
    - name: Find no alert about services before
      ansible.builtin.uri: &alerts
        url: http://127.0.0.1:9090/api/v1/alerts
      register: alerts
      until: alerts is succeeded and 'ServiceDown' not in alerts.json.data.alerts | map(attribute='labels.alertname')
      retries: 60
      delay: 1

    - name: Stop them
      ansible.builtin.command:
        argv: [systemctl, stop, pageserver@1.service, safekeeper@3.service]
      changed_when: true

- name: The client goes on
  hosts: compute-1
  gather_facts: false
  tasks:
    - name: Write WAL that the pageserver lacks
      ansible.builtin.include_tasks: *wal
      vars: *message

# Meanwhile time passes, which alerts need.
- name: WAL redo on this server's Postgres gives what the server itself has
  hosts: server
  tasks:
    - name: Make room for the verification
      ansible.builtin.file:
        path: /srv/verification/tests/{{ item }}
        state: directory
        mode: "0755"
      loop: [support, unit/wal]

    - name: Copy the verification
      ansible.builtin.copy:
        src: "{{ lookup('ansible.builtin.env', 'MOLECULE_PROJECT_DIRECTORY') }}/tests/{{ item }}"
        dest: /srv/verification/tests/{{ item }}
        mode: "0644"
      loop:
        - __init__.py
        - support/__init__.py
        - support/redo_histories.py
        - support/redo_verification.py
        - support/redo_workload.sql
        - support/redo_workload_locks.sql
        - support/wal_end.py
        - unit/__init__.py
        - unit/wal/__init__.py
        - unit/wal/stock_postgres.py
        - unit/wal/wal_builder.py

    - name: Find the installed release
      ansible.builtin.find:
        paths: /opt/neon
        patterns: release-*
        file_type: directory
      register: releases

    - name: Verify any page after any record
      ansible.builtin.command:
        argv:
          - "{{ releases.files[0].path }}/bin/python3"
          - -m
          - tests.support.redo_verification
          - --pg-bin-dir=/usr/lib/postgresql/17/bin
          - --rows=800
        chdir: /srv/verification
      environment:
        NEON_LIB_DIR: /usr/lib/neon
      register: verification
      changed_when: false
      failed_when: verification.rc != 0 or verification.stdout is not search('Postgres 17, seed .* images compared')

    - name: Say what was compared
      ansible.builtin.debug:
        msg: "{{ verification.stdout_lines }}"

- name: Everything survives a reboot of the server
  hosts: server
  gather_facts: false
  tasks:
    - name: See the alerts of both services, and of what the pageserver has not stored yet
      ansible.builtin.uri: *alerts
      register: alerts
      until: alerts is succeeded and 'PageserverBehind' in labels | map(attribute='alertname') and down == ['pageserver-1', 'safekeeper-3']
      retries: 180
      delay: 1
      vars:
        labels: "{{ alerts.json.data.alerts | map(attribute='labels') }}"
        down: "{{ labels | selectattr('alertname', 'eq', 'ServiceDown') | map(attribute='instance') | sort }}"

    - name: See it on the page for people
      ansible.builtin.uri:
        url: http://127.0.0.1:9090/consoles/index.html
        return_content: true
      register: page
      failed_when: page is failed or 'safekeeper-3 is down' not in page.content

    - name: Reboot the server
      ansible.builtin.reboot:
        reboot_timeout: 120
        connect_timeout: 5

- name: Nothing was lost
  hosts: compute-1
  tasks:
    - name: Read
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        statements: ["SELECT count(*) FROM ledger"]
        expected: "20000"

    - name: See the alerts end
      ansible.builtin.uri: *alerts
      register: alerts
      until: alerts is succeeded and not ['ServiceDown', 'PageserverBehind'] | intersect(names)
      retries: 120
      delay: 1
      vars:
        names: "{{ alerts.json.data.alerts | map(attribute='labels.alertname') }}"

    - name: Ask for units that failed
      ansible.builtin.command:
        argv: [systemctl, list-units, --failed, --no-legend, --plain]
      register: failed_units
      changed_when: false
      failed_when: failed_units.stdout | length > 0

- name: A branch can be had from the bucket alone
  hosts: server
  gather_facts: false
  tasks:
    - name: Have the drill now
      ansible.builtin.command:
        argv: [systemctl, start, recovery_drill.service]
      changed_when: true

    - name: See its success where people look
      ansible.builtin.uri:
        url: http://127.0.0.1:9090/api/v1/query?query=recovery_drill_success
      register: drill
      until: drill is succeeded and drill.json.data.result | map(attribute='value.1') == ['1']
      retries: 60
      delay: 1

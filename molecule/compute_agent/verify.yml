- name: An endpoint wakes, outlives the agent, sleeps, and keeps its data
  hosts: compute-1
  vars:
    api: http://{{ ansible_host }}:3079/v1
    token: "{{ cluster_token_secret | neon_agent_token(1, inventory_hostname) }}"
    config: "{{ specification.content | b64decode | from_json }}"
    superuser: "{{ config.spec.cluster.roles[0] | combine({'options': [{'name': 'SUPERUSER', 'value': '', 'vartype': 'bool'}]}) }}"
  tasks:
    - name: See that computes stop before the safekeepers of their host
      ansible.builtin.systemd_service:
        name: safekeeper@1.service
      register: safekeeper
      failed_when: safekeeper.status.Before.split() is not superset(['compute_agent.service', 'compute@compute-1.service'])

    - name: Rate the sandbox, in which the agent has capabilities that endpoints do not
      ansible.builtin.command:
        argv: [systemd-analyze, security, --threshold=35, compute_agent.service]
      changed_when: false

    - name: Leave what a superuser could
      ansible.builtin.command:
        cmd: runuser --user neon-compute-55433 -- sh -c 'touch export.csv && ln -s /tmp/loot pgdata.token.new'
        chdir: /var/lib/neon-compute/compute-1
      changed_when: true

    # It would write to the same branch as the endpoint.
    - name: Stop the compute that Ansible runs
      ansible.builtin.systemd_service:
        name: compute@compute-1.service
        state: stopped

    - name: Find nothing of it but its term
      ansible.builtin.command: ls -A /var/lib/neon-compute/compute-1
      register: kept
      changed_when: false
      failed_when: kept.stdout != 'pgdata.term'

    - name: Read its specification
      ansible.builtin.slurp:
        src: /etc/neon/compute-compute-1.json
      register: specification

    - name: Wake the endpoint
      neon_api: &wake
        url: "{{ api }}/endpoint/ep-lake"
        method: PUT
        token: "{{ token }}"
        timeout_s: 120
        body:
          config: "{{ config | combine({'spec': {'cluster': {'roles': [superuser]}}}, recursive=true) }}"
          pg_version: 15
          compute_units: 0.5
          suspend_timeout_seconds: -1
      register: first
      failed_when: first is failed or not first.json.cold

    - name: Write
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        sql_port: "{{ first.json.port }}"
        statements:
          - CREATE TABLE IF NOT EXISTS lake AS SELECT generate_series(1, 300000) AS drop
          - COPY (SELECT WHERE false) TO PROGRAM 'setsid --fork sleep 900 >/dev/null 2>&1'
          - COPY lake TO '/tmp/lake'
          - &count SELECT count(*) FROM lake
        expected: "300000"

    - name: Find the control group of its Postgres
      ansible.builtin.shell:
        cmd: cat /proc/$(head -1 /var/lib/neon-endpoints/ep-lake/pgdata/postmaster.pid)/cgroup
      register: group
      changed_when: false
      failed_when: "'compute_agent.service/ep-lake' not in group.stdout"

    - name: Restart the agent
      ansible.builtin.systemd_service:
        name: compute_agent.service
        state: restarted

    - name: Kill the agent
      ansible.builtin.command:
        argv: [systemctl, kill, --kill-who=main, --signal=SIGKILL, compute_agent.service]
      changed_when: true

    - name: Find the same compute running
      neon_api:
        url: "{{ api }}/endpoint/ep-lake"
        token: "{{ token }}"
      register: found
      until: found is succeeded
      retries: 60
      delay: 1
      failed_when: found is failed or found.json.state != 'active' or found.json.started_at != first.json.started_at

    - name: Read with parallel workers, whose shared memory it still has, as it has its /tmp
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        sql_port: "{{ first.json.port }}"
        statements: [TRUNCATE lake, COPY lake FROM '/tmp/lake', SET force_parallel_mode = on, *count]
        expected: "300000"

    - name: Ask for its schema
      neon_api:
        url: "{{ api }}/endpoint/ep-lake/schema?database={{ compute_databases[0].name }}"
        token: "{{ token }}"
      register: schema
      failed_when: schema is failed or 'public.lake' not in schema.json.sql

    - name: Find the program that its superuser has started
      ansible.builtin.command: pgrep --uid {{ 2048000000 + first.json.port }} sleep
      changed_when: false

    - name: Suspend the endpoint
      neon_api:
        url: "{{ api }}/endpoint/ep-lake/suspend"
        method: POST
        token: "{{ token }}"
        timeout_s: 120
      register: asleep
      failed_when: asleep is failed or asleep.json.state != 'idle' or asleep.json.error is not none

    - name: Find no process of its user
      ansible.builtin.command: pgrep --uid {{ 2048000000 + first.json.port }}
      register: left
      changed_when: false
      failed_when: left.rc != 1

    - name: Wake it again
      neon_api: *wake
      register: second
      failed_when: second is failed or not second.json.cold or second.json.port != first.json.port

    - name: Find its data
      ansible.builtin.include_tasks: ../cluster/tasks/sql.yml
      vars:
        sql_port: "{{ second.json.port }}"
        statements: [*count]
        expected: "300000"

    - name: Reboot the host, which stops the endpoint in order
      ansible.builtin.include_tasks: ../shared/tasks/survive.yml
      vars:
        unit: compute_agent.service
        url: "{{ api }}/status"

    - name: Find that it has kept what only a stop in order keeps
      ansible.builtin.command:
        argv: [journalctl, --boot=-1, --identifier=ep-lake, --lines=20, --grep, kept free space maps]
      changed_when: false

# Import: copy a running Postgres into a new project, and print a connection string.
#
#   ansible-playbook playbooks/import.yml -i inventory/mine -e import_project=shop -e import_host=old-server
#
# The source's password is import_password, by default PGPASSWORD of the control node.
# Optional: import_port, import_user, import_dbname, import_sslmode, import_sslrootcert.
# Not with logical: import_allow_login, import_discard_unlogged, import_rebuild_indexes, import_drop_libraries.
# With import_follow=physical or logical the project follows the source; optional then: import_slot, import_max_rate.
# Only with logical: import_exclude_schemas, import_exclude_tables, import_exclude_extensions, import_include_provider.
# A control plane's host connects to the source, or a compute host to follow it. A failed import leaves no project, and can be repeated.
#
# More: docs/use/import-export.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  any_errors_fatal: true
  run_once: true
  tasks:
    - name: Require a project name and a source
      ansible.builtin.assert:
        that:
          - import_project is defined and import_host is defined
          - import_host | string is not search('://|=') # a connection string could bring a password into the logs
        fail_msg: Add -e import_project=NAME -e import_host=HOST. HOST is a name or an address, not a connection string
        quiet: true

    - name: Require a method of following
      ansible.builtin.assert:
        that: import_follow | default('no', true) in ['physical', 'logical', 'no']
        fail_msg: import_follow must be physical or logical
        quiet: true

    - name: Require a control plane
      ansible.builtin.assert:
        that: groups.control_plane | default([]) | intersect(ansible_play_hosts_all) | length > 0
        fail_msg: A project needs a host of the group control_plane. Without one, see "Tar streams" in docs/use/import-export.md
        quiet: true

- name: Import the server
  hosts: control_plane
  gather_facts: false
  become: true
  run_once: true
  tasks:
    - name: Copy the source into a new project
      neon_admin:
        arguments: "{{ __arguments | flatten }}"
        stdin: "{{ import_password | default(lookup('ansible.builtin.env', 'PGPASSWORD')) | string }}"
      vars:
        __arguments:
          - import-project
          - --host={{ import_host }}
          - --port={{ import_port | default(5432) }}
          - --user={{ import_user | default('postgres') }}
          - --dbname={{ import_dbname | default('') }}
          - --sslmode={{ import_sslmode | default('') }}
          - --sslrootcert={{ import_sslrootcert | default('') }}
          - --follow={{ import_follow | default('no', true) }}
          - --slot={{ import_slot | default('') }}
          - --max-rate={{ import_max_rate | default(0) }}
          - "{{ import_exclude_schemas | default([]) | neon_list | map('regex_replace', '^', '--exclude-schema=') | list }}"
          - "{{ import_exclude_tables | default([]) | neon_list | map('regex_replace', '^', '--exclude-table=') | list }}"
          - "{{ import_exclude_extensions | default([]) | neon_list | map('regex_replace', '^', '--exclude-extension=') | list }}"
          - "{{ ['--include-provider'] if import_include_provider | default(false) | bool else [] }}"
          - "{{ import_allow_login | default([]) | neon_list | map('regex_replace', '^', '--allow-login=') | list }}"
          - "{{ import_discard_unlogged | default([]) | neon_list | map('regex_replace', '^', '--discard-unlogged=') | list }}"
          - "{{ import_drop_libraries | default([]) | neon_list | map('regex_replace', '^', '--drop-library=') | list }}"
          - "{{ ['--rebuild-indexes'] if import_rebuild_indexes | default(false) | bool else [] }}"
          - --password-stdin
          - --
          - "{{ import_project }}"
      register: __import

    - name: Print the connection string
      ansible.builtin.debug:
        msg: "{{ ['Project ' ~ __import.result.rows[0].project_id, __import.result.message] + __import.result.problems }}"
      failed_when: __import.result.problems | length > 0
      when: not ansible_check_mode

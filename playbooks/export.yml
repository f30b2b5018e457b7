# Export: write a branch as a data directory on which stock Postgres starts.
#
#   ansible-playbook playbooks/export.yml -i inventory/mine -e export_branch=shop/main -e export_directory=/srv/shop
#
# The directory is created on the host of the project's pageserver. The branch keeps serving.
# Optional: export_lsn, export_owner, export_discard_unlogged.
#
# More: docs/use/import-export.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  any_errors_fatal: true
  run_once: true
  tasks:
    - name: Require a branch and a directory
      ansible.builtin.assert:
        that: export_branch is defined and export_directory | default('') | string is abs
        fail_msg: Add -e export_branch=PROJECT/BRANCH -e export_directory=/ABSOLUTE/PATH
        quiet: true

    - name: Require a control plane
      ansible.builtin.assert:
        that: groups.control_plane | default([]) | intersect(ansible_play_hosts_all) | length > 0
        fail_msg: This needs a host of the group control_plane. Without one, run neon-admin export on the pageserver's host
        quiet: true

- name: Export the branch
  hosts: control_plane
  gather_facts: false
  become: true
  run_once: true
  roles:
    - role: cluster
  tasks:
    - name: Find the branch's pageserver
      neon_admin:
        arguments: [timelines, --, "{{ export_branch }}"]
      register: __export_found
      changed_when: false
      check_mode: false

    # The firewall closes the page service to the control plane's host.
    - name: Export on the pageserver's host
      when: not ansible_check_mode
      vars:
        __export_timeline: "{{ __export_found.result.rows[0] }}"
        __export_host: "{{ (cluster_topology.pageservers | selectattr('id', 'eq', __export_timeline.pageserver) | first).name }}"
        __export_arguments:
          - export
          - "{{ __export_timeline.tenant }}/{{ __export_timeline.timeline }}"
          - --directory={{ export_directory }}
          - --owner={{ export_owner | default('postgres') }}
        __export_discarded: "{{ export_discard_unlogged | default([]) | neon_list | map('regex_replace', '^', '--discard-unlogged=') | list }}"
      block:
        - name: Write the data directory
          neon_admin:
            arguments: "{{ __export_arguments + __export_discarded + (['--lsn=' ~ export_lsn] if export_lsn is defined else []) }}"
          delegate_to: "{{ __export_host }}"
          register: __export

        - name: Report where the directory is
          ansible.builtin.debug:
            msg: "On {{ __export_host }}, {{ __export.result.message }}"

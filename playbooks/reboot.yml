# Rolling reboot: reboot all hosts one at a time while the cluster serves clients, for example for a new kernel.
#
#   ansible-playbook playbooks/reboot.yml -i inventory/mine
#   ansible-playbook playbooks/reboot.yml -i inventory/mine --limit sk1,ps1
#   ansible-playbook playbooks/reboot.yml -i inventory/mine -e reboot_when_required=true   only where Debian requires it
#
# A safekeeper's host reboots only when the quorum holds without it. Its tenants and its endpoints first move to other hosts, if there
# are any. The holder of the floating address comes last. The run stops at the first host that does not come back healthy.
# A second run reboots all hosts again; use --limit to name the remaining ones.
#
# More: docs/operate/reboot.md

- name: Lock the cluster
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  tasks:
    - name: Refuse a mistyped reboot_when_required, which would reboot every host
      ansible.builtin.assert:
        that:
          - reboot_when_required | default(false) | string | lower in ['true', 'yes', 'on', '1', 'false', 'no', 'off', '0']
          - query('ansible.builtin.varnames', '^reboot_(?!when_required$).*(when|requi|need)') | length == 0
        fail_msg: The option is reboot_when_required, and its value is true or false. Nothing was rebooted
        quiet: true
      any_errors_fatal: true

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Put the holder of the floating address last, so that the address moves only once
  hosts: "{{ __reboot_groups }}"
  vars: &groups
    __reboot_groups: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror:monitoring
  gather_facts: false
  roles:
    - role: cluster
  tasks:
    - name: Look for the floating address
      ansible.builtin.command:
        argv: [ip, -oneline, address, show, to, "{{ __reboot_floating.address }}"]
      vars:
        __reboot_floating: "{{ groups | neon_floating_address(hostvars, inventory_hostname) }}"
      when: __reboot_floating is truthy
      register: __reboot_address
      changed_when: false
      check_mode: false
      ignore_unreachable: true # an interrupted run may just have rebooted it

    - name: Order the hosts
      ansible.builtin.add_host:
        name: "{{ item }}"
        groups: __reboot_order
      vars:
        __reboot_holders: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('__reboot_address.stdout', 'defined')
             | selectattr('__reboot_address.stdout') | map(attribute='inventory_hostname') | list }}
      loop: "{{ ansible_play_hosts | reject('in', __reboot_holders) | list + __reboot_holders }}"
      changed_when: false

- name: Reboot the hosts one at a time
  hosts: "{{ groups.__reboot_order | default(__reboot_groups) }}" # --list-hosts runs no task
  vars: *groups
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: cluster
  tasks:
    - name: Wait for the host, in case an interrupted run has just rebooted it
      ansible.builtin.wait_for_connection:
        timeout: 900

    # A new kernel creates /run/reboot-required only if unattended-upgrades is installed, and it may have the old one's name.
    - name: Check whether Debian requires a reboot, or a kernel was installed since the boot
      ansible.builtin.shell: |
        booted=$(sed -n 's/^btime //p' /proc/stat)
        find /run /boot -maxdepth 1 -name reboot-required -o -name 'vmlinuz-*' -newerct "@$booted"
      register: __reboot_required
      changed_when: false
      check_mode: false

    - name: Reboot the host and wait for its services
      when:
        # A host without instances only runs the monitoring.
        - cluster_machine.leader
          or (cluster_machine.instances | length == 0 and monitoring_enabled | default(cluster_defaults.monitoring_enabled) | bool)
        - __reboot_required.stdout != '' or not reboot_when_required | default(false) | bool
      block:
        # Running services survive the removal of their Python, so only the reboot would show it.
        - name: Find the releases in use whose Python is gone
          ansible.builtin.shell: |
            for release in $(grep -ohs '/opt/neon/release-[0-9a-f]*' /etc/systemd/system/multi-user.target.wants/*.service); do
              "$release/bin/python3" -I -c 'import neon_services' || echo "$release"
            done
          register: __reboot_broken
          changed_when: false
          check_mode: false

        - name: Refuse to reboot a host whose services would not start
          ansible.builtin.assert:
            that: __reboot_broken.stdout_lines | length == 0
            fail_msg: >-
              The services of {{ inventory_hostname }} would not start again: {{ __reboot_broken.stdout_lines | unique | join(', ') }} does not run
              with the host's Python. Run site.yml first (docs/operate/upgrade-debian.md)
            quiet: true

        - &dispensable
          name: Wait until the safekeeper quorum holds without this host
          neon_dispensable:
            safekeepers: "{{ cluster_topology.safekeepers }}"
            safekeeper_id: "{{ item.id }}"
            token: "{{ cluster_operator_tokens.safekeeperdata }}"
          loop: "{{ cluster_topology.safekeepers | selectattr('name', 'in', cluster_machine.instances) }}"
          loop_control:
            label: "{{ item.name }}"

        - name: Drain the host's pageservers and endpoints, if the cluster has others
          ansible.builtin.include_role:
            name: nodes
            tasks_from: drain

        - *dispensable # again: that may have taken minutes

        # When systemd stops the proxy, that closes its sessions at idle moments, and then gives the floating address up.
        - name: Reboot the host
          ansible.builtin.reboot:
            reboot_timeout: 900

        # Not is-system-running, which also waits for a backup that its timer has started during the boot.
        - name: Wait for systemd to finish booting
          ansible.builtin.command:
            argv: [systemctl, is-active, multi-user.target]
          register: __reboot_booted
          until: __reboot_booted.rc == 0
          retries: 450
          delay: 2
          changed_when: false

        # Those that are enabled: a host may have none of some, or have had them removed.
        - name: List the enabled services
          ansible.builtin.command:
            argv: "{{ ['systemctl', 'list-unit-files', '--state=enabled', '--no-legend'] + groups | neon_units(hostvars, __reboot_hosts) }}"
          vars:
            __reboot_hosts: "{{ cluster_machine.instances or [inventory_hostname] }}"
          register: __reboot_enabled
          changed_when: false
          failed_when: __reboot_enabled.stderr | length > 0 # it returns 1 when there are none

        # One whose disk was not mounted is inactive, and stays so.
        - name: Wait for the enabled services to be active
          ansible.builtin.command:
            argv: "{{ ['systemctl', 'is-active'] + __reboot_services }}"
          register: __reboot_active
          until: __reboot_active.stdout_lines | intersect(['activating', 'failed']) | length == 0
          failed_when: __reboot_active.stdout_lines | unique != ['active']
          retries: 150
          delay: 2
          changed_when: false
          when: __reboot_services | length > 0
          vars:
            __reboot_services: "{{ __reboot_enabled.stdout_lines | map('split') | map('first') }}"

    # Also for a host that needed no reboot: an interrupted run may have drained it.
    - name: Return drained compute hosts to service
      ansible.builtin.include_role:
        name: nodes
        tasks_from: drain_endpoints
      when: cluster_machine.leader

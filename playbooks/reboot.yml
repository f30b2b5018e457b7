# Restart all hosts, one after another, while clients work: for a new kernel, say.
#
#   ansible-playbook playbooks/reboot.yml -i inventory/mine
#   ansible-playbook playbooks/reboot.yml -i inventory/mine --limit sk1,ps1
#   ansible-playbook playbooks/reboot.yml -i inventory/mine -e reboot_when_required=true   only where Debian asks for it
#
# A safekeeper's host waits for its turn until the others can do without it. Tenants of a pageserver's host go to other pageservers
# before, if there are any; endpoints start on other compute hosts when clients come back. The first host that does not come back
# as it was ends the run. Running it again restarts all hosts again; --limit names those that are left.
#
# More: docs/operate/reboot.md

- name: Lock the cluster
  hosts: all
  gather_facts: false
  tasks:
    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

- name: Restart one host after another
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:monitoring
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: cluster
  tasks:
    - name: Wait for the host, which a run that was cut off may have restarted just now
      ansible.builtin.wait_for_connection:
        timeout: 900

    - name: Look whether Debian asks for it
      ansible.builtin.stat:
        path: /run/reboot-required
      register: __reboot_required

    - name: Restart the host, and wait for its services
      when:
        - cluster_machine.leader or (cluster_machine.instances | length == 0 and monitoring_enabled | default(true) | bool) # it only watches
        - __reboot_required.stat.exists or not reboot_when_required | default(false) | bool
      block:
        - &dispensable
          name: Wait until the other safekeepers can do without those of this host
          neon_dispensable:
            safekeepers: "{{ cluster_topology.safekeepers }}"
            safekeeper_id: "{{ item.id }}"
            token: "{{ cluster_operator_tokens.safekeeperdata }}"
          loop: "{{ cluster_topology.safekeepers | selectattr('name', 'in', cluster_machine.instances) }}"
          loop_control:
            label: "{{ item.name }}"

        - name: Have other pageservers take its tenants, if there are any
          ansible.builtin.include_role:
            name: nodes
            tasks_from: drain

        - *dispensable # again: that may have taken minutes

        - name: Restart the host
          ansible.builtin.reboot:
            reboot_timeout: 900

        - name: Wait until all has been started that is to run
          ansible.builtin.command:
            argv: [systemctl, is-system-running, --wait]
          changed_when: false
          failed_when: false # something else on this host may have failed

        # Those that are enabled: a host may have none of some, or have had them removed.
        - name: Find out which services are to run
          ansible.builtin.command:
            argv: "{{ ['systemctl', 'list-unit-files', '--state=enabled', '--no-legend'] + groups | neon_units(hostvars, __reboot_hosts) }}"
          vars:
            __reboot_hosts: "{{ cluster_machine.instances or [inventory_hostname] }}"
          register: __reboot_enabled
          changed_when: false
          failed_when: __reboot_enabled.stderr | length > 0 # it returns 1 when there are none

        # One whose disk was not mounted is inactive, and stays so.
        - name: Wait until they run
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

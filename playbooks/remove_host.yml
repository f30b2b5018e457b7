# Remove one host from the cluster. Its data and endpoints first move to the other hosts, while the cluster serves clients:
#
#   ansible-playbook playbooks/remove_host.yml -i inventory/mine -e remove_host=ps2
#
# This also works for a permanently lost host. To replace a host, first add the new one to the inventory, with its own node ID, and run
# site.yml. After an interrupted run, run this again to finish the removal, or run site.yml to keep the host.
#
# Afterwards remove the host from the inventory and run site.yml, which closes the firewalls of the others to it. Its data stay on its
# disks until playbooks/uninstall.yml purges them.
#
# More: docs/operate/remove-host.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  run_once: true
  tasks:
    # Without the control plane the host's services would go, and nobody would have what it carries.
    - name: Refuse a partial run
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Validate the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

    - name: Check that remove_host is a safekeeper, pageserver or compute host of the inventory
      ansible.builtin.assert:
        that:
          - __removed in groups.all
          - __removed in groups.pageservers + groups.safekeepers + groups.computes | default([])
          - groups.control_plane | default([]) | length > 0
        fail_msg: >-
          -e remove_host=NAME takes a safekeeper, pageserver or compute host of an inventory with a control plane, not
          '{{ __removed }}'. Other hosts need no draining: change the inventory, run site.yml, then
          playbooks/uninstall.yml with the previous inventory
        quiet: true
      vars:
        __removed: "{{ remove_host | default('') }}"

    # Its services go all together.
    - name: Refuse to remove the only host of a required service
      ansible.builtin.assert:
        that: __only | length == 0
        fail_msg: >-
          {{ remove_host }} is the only host of {{ __only | join(', ') }}, and the cluster would stop without it: add another host
          for that to the inventory and run site.yml first. To move an object store, copy all its objects. Nothing was changed
        quiet: true
      vars:
        __kinds: [storage_broker, object_store, control_plane, proxies]
        __only: "{{ groups | dict2items | selectattr('key', 'in', __kinds) | selectattr('value', 'eq', [remove_host]) | map(attribute='key') }}"

    - name: Refuse to remove a compute that the inventory defines
      ansible.builtin.assert:
        that: hostvars[remove_host].compute_tenant_id is not defined
        fail_msg: >-
          {{ remove_host }} runs the compute of tenant {{ hostvars[remove_host].compute_tenant_id | default('') }}, as the inventory defines:
          remove compute_tenant_id from that host and run site.yml. Clients then connect through a proxy
        quiet: true

- name: Drain and deregister the host
  hosts: control_plane
  roles:
    - role: cluster
  tasks:
    - name: Drain and deregister the host
      ansible.builtin.include_role:
        name: nodes
        tasks_from: remove
      vars:
        nodes_removed: "{{ remove_host }}"
      run_once: true

- name: Uninstall the services from the host, if it is reachable
  hosts: "{{ remove_host | default([]) }}"
  become: true
  gather_facts: false
  ignore_unreachable: true
  roles:
    - role: cluster
  tasks:
    - name: Gather service facts
      ansible.builtin.service_facts:

    - name: Suspend the host's endpoints cleanly; they start on another host at the next connection
      ansible.builtin.include_role:
        name: compute_agent
        tasks_from: suspend
      when: (ansible_facts.services | default({}))['compute_agent.service'].state | default('') == 'running'

    - name: Stop and remove the host's services
      neon_uninstall:
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) }}"
        config_dir: "{{ cluster_config_dir }}"
      register: __uninstall

    - name: Report what remains on the host
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }} is drained
          {{ 'but was unreachable: it must not come back online' if __uninstall is unreachable else 'and its services are removed' }}.
          Remove it from the inventory and run site.yml. Kept on its disks: {{ __uninstall.kept | default([]) | join(', ') or 'nothing' }}

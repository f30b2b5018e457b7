# Take one host out of the cluster. What it carries goes to the others first, while clients work:
#
#   ansible-playbook playbooks/remove_host.yml -i inventory/mine -e remove_host=ps2
#
# The same for a host that is gone for good. To replace it, add the new one to the inventory, with a number of its own, and run site.yml
# before this. Run it again to finish a run that was cut off, or site.yml to keep the host.
#
# Afterwards take the host out of the inventory and run site.yml, which closes the firewalls of the others to it. Its data stay on its
# disks until playbooks/uninstall.yml purges them.
#
# More: docs/operate/remove-host.md

- name: Judge what is asked for
  hosts: all
  gather_facts: false
  run_once: true
  tasks:
    # Without the control plane the host's services would go, and nobody would have what it carries.
    - name: Refuse to do only a part of it
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole

    - name: Judge the inventory
      ansible.builtin.include_role:
        name: cluster
        tasks_from: validate

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock

    - name: Refuse what is not in the inventory, or carries nothing that others could take
      ansible.builtin.assert:
        that:
          - __removed in groups.all
          - __removed in groups.pageservers + groups.safekeepers + groups.computes | default([])
          - groups.control_plane | default([]) | length > 0
        fail_msg: >-
          -e remove_host=NAME takes a safekeeper, pageserver or compute host of an inventory with a control plane, not
          '{{ __removed }}'. Other hosts have nothing that must go elsewhere first: change the inventory, run site.yml, then
          playbooks/uninstall.yml with the inventory of before
        quiet: true
      vars:
        __removed: "{{ remove_host | default('') }}"

    # Its services go all together.
    - name: Refuse the only host of a kind that the cluster cannot do without
      ansible.builtin.assert:
        that: __only | length == 0
        fail_msg: >-
          {{ remove_host }} is the only host of {{ __only | join(', ') }}, and the cluster would stop without it: have another host
          for that in the inventory and run site.yml first. A store's objects go there by copying all of them. Nothing was changed
        quiet: true
      vars:
        __kinds: [storage_broker, object_store, control_plane, proxies]
        __only: "{{ groups | dict2items | selectattr('key', 'in', __kinds) | selectattr('value', 'eq', [remove_host]) | map(attribute='key') }}"

    - name: Refuse a compute that is in the inventory itself
      ansible.builtin.assert:
        that: hostvars[remove_host].compute_tenant_id is not defined
        fail_msg: >-
          {{ remove_host }} runs the compute of tenant {{ hostvars[remove_host].compute_tenant_id | default('') }} by the inventory:
          take compute_tenant_id out there and run site.yml. Clients come through a proxy then
        quiet: true

- name: Let the others have what it carries
  hosts: control_plane
  roles:
    - role: cluster
  tasks:
    - name: Let the others have what it carries
      ansible.builtin.include_role:
        name: nodes
        tasks_from: remove
      vars:
        nodes_removed: "{{ remove_host }}"
      run_once: true

- name: Take the services off the host, if it can be reached
  hosts: "{{ remove_host | default([]) }}"
  become: true
  gather_facts: false
  ignore_unreachable: true
  roles:
    - role: cluster
  tasks:
    - name: Look what runs
      ansible.builtin.service_facts:

    - name: Suspend its endpoints in order; they start elsewhere when somebody connects
      ansible.builtin.include_role:
        name: compute_agent
        tasks_from: suspend
      when: (ansible_facts.services | default({}))['compute_agent.service'].state | default('') == 'running'

    - name: Stop and remove its services
      neon_uninstall:
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) }}"
        config_dir: "{{ cluster_config_dir }}"
      register: __uninstall

    - name: Say what is left
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }} carries nothing any more
          {{ 'and could not be reached: it must not come back' if __uninstall is unreachable else 'and its services are removed' }}.
          Take it out of the inventory and run site.yml. Kept on its disks: {{ __uninstall.kept | default([]) | join(', ') or 'nothing' }}

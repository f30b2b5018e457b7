# Uninstall the cluster's services from hosts. Without -e it only lists what is installed:
#
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine -e uninstall=sk4,ps2            removes services there; data stay
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine -e uninstall=sk4 -e purge=sk4   also deletes their data permanently
#
# If the cluster still depends on a host, remove it with playbooks/remove_host.yml first. Debian packages and the bucket are always
# kept. Run it again to finish an interrupted run. site.yml reinstalls the same hosts, with the data that were kept.
#
# More: docs/operate/uninstall.md

- name: Validate the request
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  run_once: true
  tasks:
    - name: Refuse a partial run
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole
      when: purge is defined

    - name: Validate the host names in uninstall and purge
      ansible.builtin.assert:
        that:
          - __uninstalled | difference(groups.all) | length == 0
          - __purged | difference(__uninstalled) | length == 0
        fail_msg: >-
          uninstall and purge take comma-separated host names of this inventory, and every host in purge must also be in uninstall:
          {{ (__uninstalled | difference(groups.all) + __purged | difference(__uninstalled)) | unique | join(', ') }}
        quiet: true

    - name: Lock the cluster
      ansible.builtin.import_role:
        name: cluster
        tasks_from: lock
      when: __uninstalled | length > 0
  vars: &asked
    __uninstalled: "{{ uninstall | default('') | split(',') | select | list }}"
    __purged: "{{ purge | default('') | split(',') | select | list }}"

# While somebody counts on them, data are no leftovers: a second purge like this could take the last copy of a commit.
- name: Check whether the cluster still needs the data to be purged
  hosts: control_plane
  gather_facts: false
  roles:
    - role: cluster
  vars: *asked
  tasks:
    - name: List the registered nodes (if the cluster no longer exists, add its control planes to uninstall)
      neon_api:
        url: http://{{ cluster_address }}:{{ control_plane_port | default(cluster_defaults.control_plane_port) }}/control/v1/{{ item }}
        token: "{{ cluster_operator_tokens.infra }}"
      loop: [safekeeper, node]
      register: __known
      run_once: true
      when: __purged | length > 0 and groups.control_plane | difference(__uninstalled) | length > 0

    - name: Refuse to purge a registered node
      ansible.builtin.assert:
        that: __needed | length == 0
        fail_msg: "The cluster still needs the data of {{ __needed | join(', ') }}: run playbooks/remove_host.yml first. Nothing was changed"
        quiet: true
      run_once: true
      when: __known is not skipped
      vars:
        __safekeepers: "{{ cluster_topology.safekeepers | selectattr('id', 'in', __known.results[0].json | map(attribute='id')) | list }}"
        __pageservers: "{{ cluster_topology.pageservers | selectattr('id', 'in', __known.results[1].json | map(attribute='id')) | list }}"
        __needed: "{{ (__safekeepers + __pageservers) | map(attribute='name') | intersect(__purged) | unique }}"

- name: Uninstall the services
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror:monitoring
  become: true
  gather_facts: false
  roles:
    - role: cluster
  vars: *asked
  tasks:
    # Each stage ends on all hosts before the next begins: a compute needs safekeepers for its last WAL, and these need the store.
    - name: Stop the proxies
      neon_uninstall:
        config_dir: "{{ cluster_config_dir }}"
        units: [proxy.service]
        stop_only: true
      when: inventory_hostname in __uninstalled and 'proxies' in group_names

    - name: Shut down computes and endpoints
      neon_uninstall:
        config_dir: "{{ cluster_config_dir }}"
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) | select('match', 'compute') }}"
        stop_only: true
      when: inventory_hostname in __uninstalled and 'computes' in group_names

    - name: Stop control planes, pageservers and safekeepers
      neon_uninstall:
        config_dir: "{{ cluster_config_dir }}"
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) | select('match', 'control_plane|pageserver|safekeeper') }}"
        stop_only: true
      when: inventory_hostname in __uninstalled and group_names | intersect(['control_plane', 'pageservers', 'safekeepers']) | length > 0

    - name: Remove the services, or only list them on hosts not named in uninstall
      neon_uninstall:
        config_dir: "{{ cluster_config_dir }}"
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) }}"
        purge: "{{ inventory_hostname in __purged }}"
        keep: "{{ [remote_storage_local_path] if remote_storage_local_path | default('') else [] }}"
      check_mode: "{{ ansible_check_mode or inventory_hostname not in __uninstalled }}"
      throttle: 1 # several of these may be one machine
      register: __uninstall

    - name: Report the result
      ansible.builtin.debug:
        msg:
          services: "{{ __uninstall.units }}"
          deleted: "{{ __uninstall.deleted }}"
          kept: "{{ __uninstall.kept }}"
          done: >-
            {{ 'nothing was changed: name this host in uninstall' if inventory_hostname not in __uninstalled
               else 'nothing was changed: this is a dry run' if ansible_check_mode else 'removed' }}

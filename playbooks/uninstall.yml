# Take the cluster's services off hosts. Without more it only says what there is:
#
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine -e uninstall=sk4,ps2            removes services there; data stay
#   ansible-playbook playbooks/uninstall.yml -i inventory/mine -e uninstall=sk4 -e purge=sk4   deletes their data, too, for good
#
# Hosts that carry something for the others are to be removed by playbooks/remove_host.yml first. Packages of the distribution and
# the bucket always stay. Run it again to finish a run that was cut off. With site.yml the same hosts come back, with the data that
# stayed.
#
# More: docs/operate/uninstall.md

- name: Judge what is asked for
  hosts: all
  gather_facts: false
  run_once: true
  tasks:
    - name: Refuse to do only a part of it
      ansible.builtin.import_role:
        name: cluster
        tasks_from: whole
      when: purge is defined

    - name: Refuse hosts that are not in the inventory, and to delete what is not uninstalled
      ansible.builtin.assert:
        that:
          - __uninstalled | difference(groups.all) | length == 0
          - __purged | difference(__uninstalled) | length == 0
        fail_msg: >-
          uninstall and purge are names of hosts in this inventory, with commas between them, and what is purged must be uninstalled:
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
- name: Find out whether the cluster counts on what is to be deleted
  hosts: control_plane
  gather_facts: false
  roles:
    - role: cluster
  vars: *asked
  tasks:
    - name: Ask for the nodes that the cluster counts on (if it is gone, name its control planes in uninstall, too)
      neon_api:
        url: http://{{ cluster_address }}:{{ control_plane_port | default(1234) }}/control/v1/{{ item }}
        token: "{{ cluster_operator_tokens.infra }}"
      loop: [safekeeper, node]
      register: __known
      run_once: true
      when: __purged | length > 0 and groups.control_plane | difference(__uninstalled) | length > 0

    - name: Refuse to delete their data
      ansible.builtin.assert:
        that: __needed | length == 0
        fail_msg: "The cluster counts on the data of {{ __needed | join(', ') }}: run playbooks/remove_host.yml first. Nothing was changed"
        quiet: true
      run_once: true
      when: __known is not skipped
      vars:
        __safekeepers: "{{ cluster_topology.safekeepers | selectattr('id', 'in', __known.results[0].json | map(attribute='id')) | list }}"
        __pageservers: "{{ cluster_topology.pageservers | selectattr('id', 'in', __known.results[1].json | map(attribute='id')) | list }}"
        __needed: "{{ (__safekeepers + __pageservers) | map(attribute='name') | intersect(__purged) | unique }}"

- name: Take the services off
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:monitoring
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

    - name: Look, or remove
      neon_uninstall:
        config_dir: "{{ cluster_config_dir }}"
        units: "{{ groups | neon_units(hostvars, [inventory_hostname]) }}"
        purge: "{{ inventory_hostname in __purged }}"
        keep: "{{ [remote_storage_local_path] if remote_storage_local_path | default('') else [] }}"
      check_mode: "{{ ansible_check_mode or inventory_hostname not in __uninstalled }}"
      throttle: 1 # several of these may be one machine
      register: __uninstall

    - name: Say what became of it
      ansible.builtin.debug:
        msg:
          services: "{{ __uninstall.units }}"
          deleted: "{{ __uninstall.deleted }}"
          kept: "{{ __uninstall.kept }}"
          done: >-
            {{ 'nothing was changed: name this host in uninstall' if inventory_hostname not in __uninstalled
               else 'nothing was changed: this is a dry run' if ansible_check_mode else 'removed' }}

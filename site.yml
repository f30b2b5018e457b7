# Deploy the whole cluster on bare Debian hosts, and verify it with SQL.
#
#   ansible-playbook site.yml -i inventory/lab              deploy everything; a second run changes nothing
#   ansible-playbook site.yml -i inventory/lab --check      report what would change
#   ansible-playbook site.yml -i inventory/lab --tags safekeeper
#
# To scale out, add a host to a group and run this again; the other hosts are not touched.
#
# --tags deploys only those services and their prerequisites. --limit deploys only those hosts: a new host is not registered, and the
# other hosts' firewalls stay closed to it, until a run without --limit. Such a run does not enable token authentication.
# Tags: postgres, mesh, object_store, remote_storage, storage_broker, safekeeper, control_plane, pageserver, tenants,
# compute, compute_agent, endpoint_certificate, proxy, projects, backup, bucket_mirror, firewall, shutdown, monitoring, verify.

# Ansible only warns of an inventory that does not parse. Without -i, as for --syntax-check, there may be no host.
- name: Run preflight checks before the first change
  hosts: "{{ 'all' if groups.all or '/etc/ansible/hosts' in ansible_inventory_sources else undef('No host was read from -i: see the warnings') }}"
  gather_facts: false
  tasks:
    - name: Run preflight checks
      ansible.builtin.import_role:
        name: cluster
        tasks_from: preflight
  tags: [always]

# Only an order tests the DNS provider's credentials, so it comes before all other changes.
- name: Order the certificate by ACME
  hosts: control_plane:proxies:computes
  become: true
  gather_facts: false
  tasks:
    - name: Order the certificate by ACME, or end its renewal
      ansible.builtin.import_role:
        name: endpoint_certificate
        tasks_from: acme

- name: Prevent restarts by package updates
  hosts: storage_broker:safekeepers:pageservers:computes:control_plane:proxies:bucket_mirror:object_store
  become: true
  gather_facts: false
  tasks:
    - name: Configure needrestart
      ansible.builtin.import_role:
        name: cluster
        tasks_from: needrestart
  tags: [always]

- name: Prepare the machines
  hosts: storage_broker:safekeepers:pageservers:computes:control_plane:proxies:bucket_mirror
  become: true
  roles:
    - role: postgres
      when: cluster_machine.leader and ('pageservers' in cluster_machine.runs or 'computes' in cluster_machine.runs)
    - role: neon_services
    - role: tokens
      when: cluster_machine.leader and 'bucket_mirror' not in cluster_machine.runs
  tasks:
    # Before such a host gets a service. On Debian, only the builds of compute agents are probed, below.
    - name: Check that a compute starts on each Ubuntu host with Postgres
      ansible.builtin.import_role:
        name: postgres
        tasks_from: probe
      when: ansible_facts['distribution_release'] == 'noble' and postgres_builds is defined
      any_errors_fatal: true # only one instance of a machine runs the probe
      tags: [always]

- name: Configure the WireGuard mesh
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror:monitoring
  become: true
  roles:
    - role: mesh
      when: cluster_mesh

# Before the services: a host that is added must be let in by the others when it starts.
- name: Configure the firewall
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  become: true
  roles:
    - role: firewall
      when: firewall_enabled | bool and cluster_machine.leader

# Only new hosts, so that a broken link in a running cluster does not stop a run that may repair it.
- name: Check that the mesh carries packets
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Ping the other machines
      neon_mesh_ping:
        peers: "{{ __running | map(attribute='address') | list }}"
        running: "{{ __running }}"
      when:
        - not ansible_check_mode and ansible_limit is not defined
        - __mesh | length > 0 and not __cluster_seen.runs
      vars:
        __mesh: "{{ groups | neon_mesh(hostvars, inventory_hostname) }}"
        __running: "{{ __mesh.peers | selectattr('public_key') | list }}"

- name: Keep the storage services at a shutdown until the computes have stopped
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  become: true
  roles:
    - role: shutdown
      when: cluster_machine.leader and (__shutdown_storage_units | length > 0 or 'computes' in cluster_machine.runs)

- name: Deploy the object store
  hosts: object_store
  become: true
  roles:
    - role: object_store

- name: Deploy the storage brokers
  hosts: storage_broker
  serial: [1, "100%"]
  become: true
  roles:
    - role: storage_broker

- name: Restore the bucket from the mirror
  hosts: bucket_mirror
  become: true
  any_errors_fatal: true
  tasks:
    - name: Restore the bucket from the mirror
      ansible.builtin.import_role:
        name: bucket_mirror
        tasks_from: restore
      when: bucket_mirror_time is defined and remote_storage_take_over | bool and not ansible_check_mode

- name: Create the bucket
  hosts: pageservers[0]
  become: true
  tasks:
    - name: Create the bucket
      ansible.builtin.import_role:
        name: remote_storage
        tasks_from: bucket

# One after another, so that the first that does not come back ends the run and the others stay as they are.
- name: Deploy the safekeepers
  hosts: safekeepers
  serial: 1
  become: true
  roles:
    - role: safekeeper

# The first alone, here and below: what does not work there is not done to the others.
- name: Deploy the control planes
  hosts: control_plane
  serial: [1, "100%"]
  become: true
  roles:
    - role: control_plane

# Before pageservers ask a control plane what they have: they forget what it does not know.
# Whatever the run is limited to: tenants are where the control plane says, and not where the inventory had them first.
- name: Register nodes and tenants with the control plane
  hosts: control_plane:pageservers:computes
  any_errors_fatal: true
  tasks:
    - name: Register nodes and tenants with the control plane
      when: groups.control_plane | default([]) | length > 0
      run_once: true
      tags: [always]
      vars:
        __control_planes: "{{ groups.control_plane | default([]) }}" # delegate_to is looked at also when there is none
      block:
        - name: Register nodes and tenants with the control plane
          ansible.builtin.import_role:
            name: nodes
          delegate_to: "{{ (__control_planes | intersect(ansible_play_hosts) + __control_planes + [inventory_hostname]) | first }}"

        - name: Use the control plane's current tenant placement
          ansible.builtin.set_fact:
            neon_tenants: "{{ nodes_adoption.tenants }}"
          delegate_to: "{{ item }}"
          delegate_facts: true
          loop: "{{ (groups.pageservers + groups.computes | default([])) | unique }}"

- name: Deploy the pageservers
  hosts: pageservers
  serial: [1, "100%"]
  become: true
  roles:
    - role: pageserver

# What is refused here must not reach the computes.
- name: Create the tenants and their timelines
  hosts: pageservers
  become: true
  any_errors_fatal: true
  roles:
    - role: tenants

# Also for a run with --tags safekeeper or --limit: a safekeeper with an empty disk answers like one that has its timelines.
- name: Restore timelines that safekeepers have lost
  hosts: control_plane:safekeepers
  vars:
    __control_planes: "{{ groups.control_plane | default([]) }}"
  tasks:
    - name: Restore timelines that safekeepers have lost
      ansible.builtin.import_role:
        name: nodes
        tasks_from: recover
      when: __control_planes | length > 0
      run_once: true
      delegate_to: "{{ (__control_planes | intersect(ansible_play_hosts) + __control_planes + [inventory_hostname]) | first }}"

- name: Deploy the computes
  hosts: computes
  serial: [1, "100%"]
  become: true
  roles:
    - role: compute
      when: compute_tenant_id is defined

# Before the agents, because a proxy must know how to log in to the computes of its release.
- name: Deploy the proxies
  hosts: proxies
  serial: [1, "100%"]
  become: true
  roles:
    - role: proxy

- name: Deploy the compute agents
  hosts: computes
  serial: [1, "100%"]
  become: true
  pre_tasks:
    - name: Check that a compute starts on each Postgres build
      ansible.builtin.import_role:
        name: postgres
        tasks_from: probe
      when: inventory_hostname in cluster_topology.compute_agents | map(attribute='name')
      tags: [compute_agent]
  roles:
    - role: cluster
    - role: compute_agent
      when: inventory_hostname in cluster_topology.compute_agents | map(attribute='name')

- name: Register compute hosts with the control plane
  hosts: control_plane
  tasks:
    - name: Register compute hosts with the control plane
      ansible.builtin.import_role:
        name: nodes
        tasks_from: compute_hosts
      run_once: true

- name: Configure the projects
  hosts: control_plane
  become: true
  tasks:
    - name: Configure the projects
      ansible.builtin.import_role:
        name: projects
      run_once: true

    - name: Hand endpoints with keep_sessions over to this release
      ansible.builtin.import_role:
        name: nodes
        tasks_from: renew
      run_once: true

- name: Deploy the mirror of the bucket
  hosts: bucket_mirror
  become: true
  roles:
    - role: bucket_mirror
      when: "'mirror' not in cluster_outages" # its failure would end the run before tokens are enabled

# Whoever had no token when this run began has one now.
- name: Enable token authentication
  hosts: storage_broker:safekeepers:pageservers:computes:control_plane:proxies
  become: true
  tasks:
    - name: Enable token authentication
      ansible.builtin.import_role:
        name: tokens
        tasks_from: ask

- name: Schedule backups
  hosts: control_plane
  become: true
  roles:
    - role: backup

- name: Install node_exporter
  hosts: storage_broker:safekeepers:pageservers:computes:object_store:control_plane:proxies:bucket_mirror
  become: true
  tasks:
    - name: Install node_exporter
      ansible.builtin.import_role:
        name: monitoring
        tasks_from: node
      when: monitoring_enabled | bool and groups.monitoring | default([]) | length > 0 and cluster_machine.leader

- name: Deploy monitoring
  hosts: monitoring
  become: true
  roles:
    - role: monitoring
      when: monitoring_enabled | bool

- name: Verify the first project with SQL
  hosts: proxies
  become: true
  tasks:
    - name: Verify the first project with SQL
      ansible.builtin.import_role:
        name: projects
        tasks_from: verify
      when: not ansible_check_mode and neon_projects | default([]) | length > 0

- name: Verify the computes with SQL
  hosts: computes
  become: true
  tasks:
    - name: Verify the computes with SQL
      ansible.builtin.import_role:
        name: compute
        tasks_from: verify
      when: not ansible_check_mode and compute_tenant_id is defined

# Again, because the mesh, the firewall and the buckets of this run did not exist during preflight.
- name: Verify the outside services
  hosts: control_plane:monitoring:bucket_mirror
  gather_facts: false
  tasks:
    - name: Verify the outside services
      ansible.builtin.import_role:
        name: cluster
        tasks_from: verify_outside
      when: not ansible_check_mode
  tags: [backup, bucket_mirror, control_plane, firewall, monitoring, verify]

- name: Report incomplete hosts
  hosts: all
  gather_facts: false
  tasks:
    - name: Report unreachable and failed hosts
      ansible.builtin.debug:
        msg: >-
          Not finished on these unreachable or failed hosts: {{ __missing | join(', ') }}. The rest of the cluster matches
          the inventory. Fix the cause and run site.yml again. Until then the cluster may not survive the loss of another host.
      run_once: true
      when: __missing | length > 0
      vars:
        __missing: "{{ ansible_play_hosts_all | difference(ansible_play_hosts) }}"
  tags: [always]

# The defaults of all roles, for tasks that run before a role or without it.
cluster_defaults: "{{ none | neon_defaults }}"
# One answer for all roles: see module_utils/neon_topology.py.
cluster_topology: "{{ groups | neon_topology(hostvars) }}"
cluster_machine: "{{ groups | neon_machine(hostvars, inventory_hostname, ansible_play_hosts_all) }}"
cluster_address: "{{ hostvars | neon_address(inventory_hostname) }}"
# Where services of this machine listen, but for clients' ports, and where they are reached from here. In a dry run, a bare host is not in
# the mesh yet, so requests go to loopback, where they fail at once instead of timing out.
cluster_listen_address: "{{ cluster_address if cluster_mesh else '0.0.0.0' }}"
cluster_local_address: "{{ cluster_address if cluster_mesh and (mesh_found | default({})).public_key | default(true) else '127.0.0.1' }}"
cluster_mesh: "{{ mesh_network | default('') | length > 0 }}"

# The clone, or the installed collection, which may be read-only and is replaced by an upgrade.
cluster_project: "{{ role_path | dirname | dirname }}"
cluster_in_clone: "{{ (cluster_project ~ '/MANIFEST.json') is not file }}"
cluster_artifacts: "{{ cluster_project ~ '/.cache' if cluster_in_clone else '~/.cache/neon' | expanduser }}/artifacts"

# What preflight has found on all hosts.
__cluster_answers: "{{ dict(ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, '__cluster_seen'))) }}"
__cluster_runs: "{{ __cluster_answers.values() | map(attribute='runs', default=false) | select | list | length > 0 }}"
# New hosts do not make a new cluster: a recovery finds its projects in the bucket, and tenants are adopted with their timelines.
__cluster_is_new: >-
  {{ not __cluster_runs and __cluster_answers.values() | map(attribute='empty_store', default=false) is any
     and neon_tenants | default([], true) | length == 0 }}
__cluster_mixed: "{{ __cluster_answers | neon_mixed_architectures(groups.computes | default([])) }}"
__cluster_wanted_projects: >-
  {{ groups.control_plane | default([]) | map('extract', hostvars) | map(attribute='neon_projects', default=[]) | first | default([]) }}
__cluster_listed_projects: >-
  {{ groups.all | map('extract', hostvars) | selectattr('__cluster_projects.json', 'defined')
     | map(attribute='__cluster_projects.json') | first | default(none) }}
__cluster_keys: >-
  {{ __cluster_answers.values() | map(attribute='token_keys', default='') | select | reject('eq', cluster_open_keys) | list }}

# What this host needs outside the cluster.
__cluster_backs_up_here: >-
  {{ 'control_plane' in group_names and backup_branches | default([], true) | length > 0
     and inventory_hostname == backup_host | default(groups.control_plane | first) }}
__cluster_backups:
  target: "{{ backup_target | default('', true) }}"
  drill_directory: "{{ backup_drill_directory | default(cluster_defaults.backup_drill_directory) }}"
  endpoint: "{{ backup_s3_endpoint | default('', true) }}"
  region: "{{ backup_s3_region | default(cluster_defaults.backup_s3_region) }}"
  access_key: "{{ backup_s3_access_key | default('', true) }}"
  secret_key: "{{ backup_s3_secret_key | default('', true) }}"
  ca_certificate: "{{ backup_s3_ca_certificate | default('', true) }}"
__cluster_alertmanagers: >-
  {{ monitoring_alertmanagers | default([], true) | neon_list
     if 'monitoring' in group_names and monitoring_enabled | default(cluster_defaults.monitoring_enabled) | bool else [] }}
__cluster_issuer: "{{ control_plane_oidc_issuer | default('', true) if 'control_plane' in group_names else '' }}"
__cluster_outages: >-
  {{ dict(ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, '__cluster_outside')))
     | neon_outages(cluster_tolerated_outages | neon_list) }}
# The outside services that do not work for this host. A run gets past preflight only if it tolerates that.
cluster_outages: "{{ (__cluster_outside | default({})).faults | default({}) | list }}"

# Keys and tokens of the services on this machine; role tokens writes them.
cluster_token_dir: "{{ cluster_config_dir }}/tokens"
cluster_public_keys: "{{ cluster_token_dir }}/keys.pem"
# Stands in for the secret in a cluster that runs without tokens. No service asks for a token that is made of it.
cluster_open_secret: "{{ 'no secret' | hash('sha256') }}"
cluster_open_keys: "{{ cluster_open_secret | neon_public_keys(cluster_token_epoch) }}"
# Where the recovery drill and the backups leave their metrics for node_exporter.
cluster_drill_dir: /var/lib/neon-recovery-drill
# Whether the role backup has a schedule on this machine.
cluster_backs_up: >-
  {{ cluster_machine.instances | intersect(groups.control_plane | default([])) | map('extract', hostvars)
     | selectattr('backup_branches', 'defined') | selectattr('backup_branches')
     | map(attribute='backup_host', default=groups.control_plane | default([]) | first | default(''))
     | intersect(cluster_machine.instances) | length > 0 }}
# What this run shows to services: by scope, for an hour.
cluster_operator_tokens: "{{ cluster_token_secret | neon_operator_tokens(cluster_token_epoch) }}"

# Proxies face clients: whoever breaks into one is to find no keys or data of the services beside it.
cluster_proxy_user: "{{ cluster_user }}-proxy"
# Each compute runs as a user of its own: this number plus the port of its Postgres. The same as FIRST_UID of the compute agent.
cluster_compute_first_uid: 2048000000
# A Postgres superuser runs programs as that user. They get no place where all users may write, no logs of an earlier compute, and no
# way around the filter of system calls.
cluster_compute_sandbox: |
  InaccessiblePaths=-/run/lock -/dev/mqueue -/dev/hugepages -/var/log/journal -/run/log/journal
  SystemCallFilter=@system-service
  SystemCallFilter=~@privileged @keyring io_uring_setup
  SystemCallErrorNumber=EPERM
# Units stop in the reverse order, and the last WAL of a compute needs the safekeepers of its own machine.
cluster_safekeeper_units: >-
  {{ ['safekeeper@'] | product(cluster_topology.safekeepers | selectattr('name', 'in', cluster_machine.instances) | map(attribute='id'), ['.service'])
     | map('join') | join(' ') }}

# Every storage service runs in this sandbox. Each unit adds the paths that it writes and its system calls.
cluster_sandbox: |
  NoNewPrivileges=yes
  CapabilityBoundingSet=
  AmbientCapabilities=
  UMask=0077
  ProtectSystem=strict
  ProtectHome=yes
  PrivateTmp=yes
  PrivateDevices=yes
  ProtectClock=yes
  ProtectControlGroups=yes
  ProtectHostname=yes
  ProtectKernelLogs=yes
  ProtectKernelModules=yes
  ProtectKernelTunables=yes
  ProtectProc=invisible
  LockPersonality=yes
  RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6
  RestrictNamespaces=yes
  RestrictRealtime=yes
  RestrictSUIDSGID=yes
  RemoveIPC=yes
  SystemCallArchitectures=native

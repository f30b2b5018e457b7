# Before the first change: all that is wrong with the inventory and with any host, in one message.
- name: Lock the cluster
  ansible.builtin.import_tasks: lock.yml

- name: Check the host
  neon_preflight:
    asked_at: "{{ now().timestamp() }}"
    releases: "{{ __cluster_questions.releases }}"
    cached_release: "{{ ansible_facts['distribution_release'] | default('') }}"
    ports: "{{ groups | neon_machine_ports(hostvars, inventory_hostname) }}"
    pageservers: "{{ __cluster_questions.pageservers }}"
    pg_versions: "{{ postgres_versions | default(postgres_version) | default([]) | neon_majors }}"
    partial: "{{ ansible_limit is defined or ansible_run_tags | list != ['all'] }}"
    addresses: "{{ __cluster_questions.addresses }}"
    peers: "{{ groups | neon_peers(hostvars, inventory_hostname) if __cluster_questions.firewall else [] }}"
    floating: "{{ groups | neon_floating_address(hostvars, inventory_hostname) }}"
    directories: "{{ __cluster_questions.directories }}"
    encrypted: >-
      {{ __cluster_questions.directories | reject('eq', '/opt') | list + [cluster_config_dir, '/var/lib/neon-control-plane']
         if cluster_require_encrypted_disks | bool else [] }}
    min_free_mib: "{{ cluster_min_free_mib }}"
    firewall: "{{ __cluster_questions.firewall }}"
    mesh_address: "{{ cluster_address if cluster_mesh else '' }}"
    mesh_port: "{{ mesh_port | default(omit) }}"
    control_plane: "{{ __cluster_control_plane if __cluster_asks else omit }}"
    store: "{{ __cluster_questions.store or omit }}"
    own_store: "{{ __cluster_questions.own_store or omit }}"
    cluster_epoch: "{{ cluster_epoch }}"
    take_over: "{{ remote_storage_take_over | default(false) }}"
    fingerprint: "{{ control_plane_password_key | neon_fingerprint if control_plane_password_key is defined else '' }}"
    objects: "{{ __cluster_questions.objects }}"
    config_dir: "{{ cluster_config_dir }}"
    user: "{{ cluster_proxy_user }}"
  register: __cluster_seen
  ignore_errors: true # said below, for all hosts together; failed_when would not catch a sudo that wants a password
  become: true
  when: cluster_machine.leader
  vars: &questions
    __cluster_asks: "{{ 'control_plane' in cluster_machine.runs and cluster_token_secret is match('[0-9a-f]{64}$') }}"
    __cluster_control_plane:
      url: http://{{ cluster_address }}:{{ control_plane_port | default(cluster_defaults.control_plane_port) }}
      token: "{{ cluster_operator_tokens.infra }}"
      nodes: "{{ cluster_topology | neon_known_nodes }}"
    __cluster_questions: "{{ cluster_machine | neon_questions(cluster_topology, hostvars) }}"
  tags: [always]

- name: Check the outside services
  ansible.builtin.import_tasks: ask_outside.yml
  when: __cluster_seen is not failed
  tags: [always]

- name: List the projects, if a Postgres major is removed or the inventory depends on existing branches
  neon_api:
    url: "{{ __cluster_control_plane.url }}/control/v1/project"
    token: "{{ __cluster_control_plane.token }}"
    timeout_s: 10
  register: __cluster_projects
  failed_when: false # without an answer, the removal is refused below
  check_mode: false
  when:
    - cluster_machine.leader and __cluster_asks and __cluster_seen is not failed
    - __cluster_answers.values() | map(attribute='pg_removed', default=[]) | flatten | length > 0
      or (__cluster_runs and neon_projects | default([]) | neon_parent_problems([]) | length > 0)
  vars: *questions
  tags: [always]

- name: Check the secrets in the inventory directory
  neon_secrets: &secrets
    create: "{{ __cluster_creates | default(false) }}"
    directory: "{{ cluster_secrets_dir }}"
    generated: "{{ cluster_generated_secrets | neon_list }}"
    # A cluster may run without tokens.
    deployed: >-
      {{ (cluster_generated_secrets | neon_list + ['app_password']) | difference([] if __cluster_keys else ['token_secret']) if __cluster_runs else [] }}
    authorities: "{{ groups | neon_private_authorities(hostvars, cluster_secrets_dir) }}"
    recovering: "{{ remote_storage_take_over | default(false) }}"
  register: __cluster_secrets
  run_once: true
  tags: [always]

- name: Find the faults
  ansible.builtin.import_tasks: find_faults.yml
  run_once: true
  tags: [always]

- name: Fail if preflight found problems
  ansible.builtin.assert:
    that: __cluster_faults | length == 0
    fail_msg: "Nothing was changed. Fix this first:\n{{ (__cluster_faults + __cluster_away) | map('regex_replace', '^', '- ') | join('\n') }}"
    quiet: true
  run_once: true
  vars:
    __cluster_away: >-
      {{ ansible_play_hosts_all | difference(ansible_play_hosts)
         | map('regex_replace', '$', ': unreachable. Check that ssh can connect with its ansible_host, ansible_port and ansible_user') }}
  tags: [always]

- name: Generate missing secrets
  neon_secrets: *secrets
  vars:
    __cluster_creates: true
  register: __cluster_secrets
  failed_when: __cluster_secrets is failed or __cluster_secrets.faults | length > 0
  run_once: true
  tags: [always]

- name: Warn about deprecated or insecure settings
  ansible.builtin.debug:
    msg: "{{ __cluster_warnings | map('regex_replace', '^', 'WARNING: ') | list }}"
  run_once: true
  when: __cluster_warnings | length > 0
  vars:
    __cluster_warnings: >-
      {{ groups | neon_deprecated(hostvars)
         + __cluster_secrets.notes + __cluster_mixed + __cluster_outages.tolerated
         + ([__cluster_injected] if lookup('ansible.builtin.config', 'INJECT_FACTS_AS_VARS') else []) }}
    __cluster_injected: >-
      a compromised host could override variables of the inventory: set inject_facts_as_vars = false under [defaults] in ansible.cfg
  tags: [always]

- name: Report operations of another run that are still in progress
  ansible.builtin.debug:
    msg: >-
      Another run, possibly an interrupted one, is still working here on {{ __cluster_seen.busy | join(', ') }}. If this run needs the same resource,
      it will wait, which can take minutes if a service does not start
  when: __cluster_seen.busy | default([]) | length > 0
  tags: [always]

# Once, on a host that runs a control plane, when safekeepers and pageservers run. With nothing lost it changes nothing.
- name: Restore timelines that safekeepers have lost, from their peers or from the bucket
  neon_api:
    url: "{{ nodes_control_plane }}/control/v1/recover"
    method: POST
    body: {}
    token: "{{ cluster_operator_tokens.infra }}"
    # 409: a safekeeper does not answer, and may have what is missing. A cluster that is all new cannot go on without it.
    accept: "{{ [] if remote_storage_take_over | default(false) | bool else [409] }}"
    timeout_s: 1800
  register: __nodes_recovery
  changed_when: __nodes_branches | selectattr('restored') | length > 0
  when: not ansible_check_mode
  tags: [tenants, safekeeper]

- name: Warn if the check for lost timelines could not run
  ansible.builtin.debug:
    msg: >-
      Could not check for timelines that safekeepers have lost, so none were restored: {{ __nodes_recovery.refusal }}. Bring that node back online, and
      run site.yml again before another disk is replaced
  when: __nodes_recovery.refusal is defined
  tags: [tenants, safekeeper]

# For a day: the run that brought them back may have been cut off before it came here.
- name: Report the LSN up to which each lost branch was recovered
  ansible.builtin.debug:
    msg: >-
      Branch {{ item.branch }} of project {{ item.project }} was found lost at {{ '%Y-%m-%dT%H:%M:%SZ' | strftime(item.lost_at, utc=true) }},
      and is kept up to LSN {{ item.lsn }}; {{ __nodes_loss }}
  vars:
    __nodes_branch: "{{ item }}"
  loop: "{{ __nodes_branches | selectattr('lost_at', 'gt', now().timestamp() - 86400) }}"
  loop_control:
    label: "{{ item.branch }}"
  tags: [tenants, safekeeper]

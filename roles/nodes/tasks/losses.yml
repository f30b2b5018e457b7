- name: Get the recovery status of each branch
  neon_api:
    url: "{{ nodes_control_plane }}/control/v1/recover"
    method: POST
    body: {}
    token: "{{ cluster_operator_tokens.infra }}"
    timeout_s: 1800
  register: __nodes_recovery
  changed_when: false # site.yml has brought back what there was

- name: Get the time of the last recovered commit
  neon_api:
    url: "{{ item.url }}/get_timestamp_of_lsn?lsn={{ item.lsn }}"
    token: "{{ cluster_operator_tokens.pageserverapi }}"
    accept: [406, 412] # history of that time is forgotten, or none is known
  loop: "{{ __nodes_recovery.json.branches | selectattr('lost_at') }}"
  loop_control:
    label: "{{ item.project }}/{{ item.branch }}"
  register: __nodes_last_commits

- name: Report recovered and lost data for each branch
  ansible.builtin.debug:
    msg: >-
      {{ item.item.project }}/{{ item.item.branch }}: kept up to LSN {{ item.item.lsn }}, with the last commit at
      {{ item.json or '(unknown)' }}; {{ __nodes_loss }}
  vars:
    __nodes_branch: "{{ item.item }}"
  loop: "{{ __nodes_last_commits.results }}"
  loop_control:
    label: "{{ item.item.project }}/{{ item.item.branch }}"

# Sets __nodes_asked, which is this host's own control plane if that answers.
- name: Find a control plane that answers
  neon_api:
    url: "{{ item.url }}/status"
    timeout_s: 10
  delegate_to: "{{ item.name }}"
  loop: "{{ __nodes_candidates }}"
  loop_control:
    label: "{{ item.name }}"
    break_when: __nodes_statuses.json is defined
  register: __nodes_statuses
  failed_when: false
  ignore_unreachable: true
  check_mode: false

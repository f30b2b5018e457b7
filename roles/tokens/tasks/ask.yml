# Without tags: only a run of everything knows that everybody has a token.
# An endpoint that runs since a time without tokens may be of a release that takes none: the next connection starts it anew.
- name: Rotate the tokens of this machine's endpoints
  ansible.builtin.include_role:
    name: compute_agent
    tasks_from: "{{ 'suspend' if __tokens_found.open else 'renew' }}"
  when: __tokens_found.renew and __tokens_runs_endpoints and not ansible_check_mode

- name: Record that the token rotation is complete
  ansible.builtin.file:
    path: "{{ cluster_token_dir }}/renew"
    state: absent
  when: __tokens_found.renew and cluster_machine.leader

- name: Require tokens from now on
  ansible.builtin.file:
    path: "{{ cluster_token_dir }}/keys.pem.open"
    state: absent
  when: __tokens_found.open and cluster_machine.leader and cluster_tokens | bool and __tokens_absent | length == 0

- name: Warn that authentication is off
  ansible.builtin.debug:
    msg: >-
      {{ 'Authentication is still off, because these hosts may have no token: ' ~ __tokens_absent | join(', ')
         ~ '. Run site.yml again when they are reachable.' if cluster_tokens | bool else
         'Authentication is off, because cluster_tokens is false: any client that reaches a port can read and change everything.' }}
  run_once: true
  when:
    - __tokens_found.open and (__tokens_absent | length > 0 or not cluster_tokens | bool)

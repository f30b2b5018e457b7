# On the safekeepers' machines, whatever --limit says, and in the same order in every run: of two runs, one gets them all.
- name: Lock the cluster against other runs
  when: cluster_lock | bool and not ansible_check_mode
  run_once: true
  tags: [always]
  block:
    - name: Acquire the lock
      neon_lock:
      delegate_to: "{{ item }}"
      become: false
      loop: "{{ groups.safekeepers | default([]) | sort }}"
      loop_control:
        break_when: __cluster_locked.holder is defined
      register: __cluster_locked

    - name: Fail if another run holds the lock
      ansible.builtin.assert:
        that: __cluster_holders | length == 0
        fail_msg: >-
          Another run holds the cluster's lock: {{ __cluster_holders | join }}. Nothing was changed. Wait for it to finish. If its
          control node is down, the lock expires within a minute
        quiet: true
      vars:
        __cluster_holders: "{{ __cluster_locked.results | default([]) | selectattr('holder', 'defined') | map(attribute='holder') }}"

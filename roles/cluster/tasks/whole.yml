# For playbooks in which a later play is safe only after the ones before it, on all their hosts.
- name: Refuse a partial run
  ansible.builtin.assert:
    that: ansible_limit is not defined and ansible_run_tags | list == ['all'] and ansible_skip_tags | length == 0
    fail_msg: "Run this without --limit, --tags and --skip-tags: each of its steps is safe only after the ones before it. Nothing was changed"
    quiet: true
  run_once: true
  tags: [always]

- name: Validate the inventory
  ansible.builtin.assert:
    that: cluster_problems | length == 0
    fail_msg: "The inventory is not valid:\n{{ cluster_problems | map('regex_replace', '^', '- ') | join('\n') }}"
    quiet: true
  vars:
    cluster_problems: "{{ groups | neon_misspelled(hostvars) + groups | neon_problems(hostvars, runs_without_tokens=true) }}"
  tags: [always]

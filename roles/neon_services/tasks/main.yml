# One instance acts for its machine: several at once would unpack into one directory. Also with --tags: a service that gets another unit
# must find its programs.
- name: Create the service user and directories
  ansible.builtin.import_tasks: user.yml
  when: cluster_machine.leader
  tags: [always]

- name: Build on the control node
  ansible.builtin.import_tasks: build.yml
  tags: [always]

- name: Install programs and libraries
  ansible.builtin.import_tasks: install.yml
  when: cluster_machine.leader
  tags: [always]

- name: Configure the safekeeper
  ansible.builtin.import_tasks: configure.yml
  tags: [safekeeper, safekeeper_configure]

- name: Run the safekeeper
  ansible.builtin.import_tasks: run.yml
  tags: [safekeeper, safekeeper_run]

- name: Configure the pageserver
  ansible.builtin.import_tasks: configure.yml
  tags: [pageserver, pageserver_configure]

- name: Run the pageserver
  ansible.builtin.import_tasks: run.yml
  tags: [pageserver, pageserver_run]

- name: Schedule the daily recovery drill
  ansible.builtin.import_tasks: drill.yml
  when: pageserver_recovery_drill | bool
  tags: [pageserver, pageserver_drill]

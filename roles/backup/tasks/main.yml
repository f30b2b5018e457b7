- name: Schedule backups
  ansible.builtin.include_tasks:
    file: schedule.yml
    apply: {tags: [backup]}
  when: __backup_here
  tags: [backup]

- name: End the schedule on other hosts, or without branches
  ansible.builtin.import_tasks: remove.yml
  when: backup_target is truthy and not __backup_here # a cluster that never had backups is not asked
  tags: [backup]

- name: Stop the backup's timers and services
  ansible.builtin.command:
    argv: "{{ ['systemctl', 'disable', '--now'] + __backup_units }}"
    removes: /etc/systemd/system/neon-backup.timer
  register: __backup_stopped

- name: Remove the backup's reports, credentials and units # noqa: no-handler
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ [cluster_drill_dir] | product(['backup.prom', 'backups.json', 'drills.json']) | map('join', '/') | list
       + [__backup_credentials, __backup_ca] + ['/etc/systemd/system'] | product(__backup_units | reverse) | map('join', '/') | list }}
  when: __backup_stopped is changed

- name: Install stock Postgres for the drill
  ansible.builtin.include_role:
    name: postgres
    tasks_from: install
    apply: {tags: [backup]}

- name: Install age
  ansible.builtin.apt:
    name: age
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: backup_age_recipients | length > 0 and not ansible_check_mode

# Before the schedule changes, so that a typing error leaves a working one in place.
- name: Check backup_branches and backup_age_recipients
  ansible.builtin.command:
    argv: "{{ __backup_check_command }}"
  changed_when: false
  when: not ansible_check_mode and 'backups' not in cluster_tolerated_outages | neon_list

- name: Install the backup's credentials, services and timers
  neon_files:
    files: "{{ __backup_directories + (__backup_bucket_files if __backup_to_bucket else __backup_target_directory) + __backup_unit_files }}"
    check: "{{ __backup_command + ['--help'] }}" # the options before --help are validated

- name: Enable the timers of the backup and its drill
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    enabled: true
    state: started
    daemon_reload: true
  loop: "{{ __backup_units | select('search', 'timer$') }}"
  when: not ansible_check_mode

- name: Create the recovery drill's directory
  ansible.builtin.file:
    path: "{{ cluster_drill_dir }}"
    state: directory
    owner: "{{ cluster_user }}"
    group: "{{ cluster_user }}"
    mode: "0755" # what reads its metrics is another user

- name: Install the recovery drill's service and timer
  neon_files:
    files:
      - path: /etc/systemd/system/recovery_drill.service
        content: "{{ lookup('ansible.builtin.template', 'recovery_drill.service.j2') }}"
      - path: /etc/systemd/system/recovery_drill.timer
        content: "{{ lookup('ansible.builtin.template', 'recovery_drill.timer.j2') }}"

- name: Enable the recovery drill's daily timer
  ansible.builtin.systemd_service:
    name: recovery_drill.timer
    enabled: true
    state: started
    daemon_reload: true
  when: not ansible_check_mode

- name: Create the recovery drill's directory
  ansible.builtin.file:
    path: "{{ cluster_drill_dir }}"
    state: directory
    owner: "{{ cluster_user }}"
    group: "{{ cluster_user }}"
    mode: "0755" # what reads its metrics is another user

- name: Install the recovery drill's service and timer
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/{{ item }}
    owner: root
    group: root
    mode: "0644"
  loop: [recovery_drill.service, recovery_drill.timer]

- name: Enable the recovery drill's daily timer
  ansible.builtin.systemd_service:
    name: recovery_drill.timer
    enabled: true
    state: started
    daemon_reload: true
  when: not ansible_check_mode

# Before any run of apt, and also where needrestart may be installed later.
- name: Keep needrestart from restarting the services
  ansible.builtin.copy:
    src: needrestart/neon.conf
    dest: /etc/needrestart/conf.d/
    mode: "0644"
    directory_mode: "0755"
  when: cluster_machine.leader

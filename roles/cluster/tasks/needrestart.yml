# Before any run of apt, and also where needrestart may be installed later.
- name: Keep needrestart from restarting the services
  neon_files:
    files:
      - path: /etc/needrestart/conf.d/neon.conf
        content: "{{ lookup('ansible.builtin.file', 'needrestart/neon.conf', rstrip=false) }}"
  when: cluster_machine.leader

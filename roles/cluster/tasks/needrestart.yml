# Before any run of apt, and also where needrestart may be installed later.
- name: Keep needrestart from restarting the services
  neon_files:
    files:
      - path: /etc/needrestart/conf.d/neon.conf
        content: "{{ __cluster_needrestart }}"
  when: cluster_machine.leader and __cluster_seen.needrestart | default('') != __cluster_needrestart
  vars:
    __cluster_needrestart: "{{ lookup('ansible.builtin.file', 'needrestart/neon.conf', rstrip=false) }}"

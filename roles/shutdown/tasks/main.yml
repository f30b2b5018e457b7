- name: Install the unit that delays a shutdown for computes
  neon_files:
    files:
      - path: "{{ __shutdown_program }}"
        content: "{{ lookup('ansible.builtin.file', 'shutdown.py', rstrip=false) }}"
        mode: "0755"
      - path: /etc/systemd/system/neon-shutdown.service
        content: "{{ lookup('ansible.builtin.template', 'neon-shutdown.service.j2') }}"
        mode: "0644"
  tags: [shutdown]

# Always with a reload, because an interrupted run may have written the unit.
- name: Enable and start the unit that delays a shutdown for computes
  ansible.builtin.systemd_service:
    name: neon-shutdown.service
    daemon_reload: true
    enabled: true
    state: started
  when: not ansible_check_mode
  tags: [shutdown]

- name: Install the unit that reloads the rules at boot and after nftables.service flushes them
  neon_files:
    service: neon-firewall.service
    files:
      - path: /etc/systemd/system/neon-firewall.service
        content: "{{ lookup('ansible.builtin.template', 'neon-firewall.service.j2') }}"
      - path: /etc/systemd/system/nftables.service.d/neon.conf
        content: "{{ lookup('ansible.builtin.file', 'nftables.service.d/neon.conf', rstrip=false) }}"

- name: Install nftables
  ansible.builtin.import_tasks: install.yml
  tags: [firewall, firewall_install]

- name: Load the firewall rules
  ansible.builtin.import_tasks: load.yml
  tags: [firewall, firewall_load]

- name: Persist the firewall rules across reboots
  ansible.builtin.import_tasks: stay.yml
  tags: [firewall, firewall_stay]

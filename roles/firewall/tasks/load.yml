- name: Apply the firewall rules provisionally
  neon_firewall:
    rules: "{{ lookup('ansible.builtin.template', 'neon.nft.j2') }}"
    state: tried
  register: __firewall_tried

- name: Check that a new ssh connection works; otherwise the rules roll back after three minutes
  ansible.builtin.ping:
  vars:
    ansible_ssh_args: -o ControlMaster=no -o ControlPath=none
  when: __firewall_tried is changed and not ansible_check_mode

- name: Confirm the firewall rules
  neon_firewall:
    rules: "{{ lookup('ansible.builtin.template', 'neon.nft.j2') }}"
    state: kept
  when: __firewall_tried is changed and not ansible_check_mode

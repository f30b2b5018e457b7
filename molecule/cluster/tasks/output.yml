# Included on all hosts: nothing that Ansible has said so far has a secret in it.
- name: Read the keys that never leave this host, as an exception
  ansible.builtin.slurp:
    src: "{{ item }}"
  loop: "{{ ['/etc/wireguard/neon.conf'] + certificates[inventory_hostname] | default([]) }}"
  register: keys
  no_log: true
  vars:
    certificates: {broker1: [/etc/neon/endpoints-neon-proxy.key]}

- name: Search the output
  ansible.builtin.assert:
    that: output is search('Install keys and tokens') and found | length == 0
    fail_msg: "The output of Ansible has: {{ found | join(', ') }}"
    quiet: true
  vars:
    output: "{{ lookup('ansible.builtin.file', lookup('ansible.builtin.env', 'ANSIBLE_LOG_PATH')) }}"
    found: "{{ secrets | combine(own_keys) | dict2items | selectattr('value', 'in', output) | map(attribute='key') }}"

- name: Install the operator's own certificate
  ansible.builtin.import_tasks: own.yml
  when: endpoint_certificate_file | length > 0
  tags: [endpoint_certificate]

- name: Issue a CA-signed certificate for this host
  ansible.builtin.import_tasks: sign.yml
  when: endpoint_certificate_file | length == 0
  tags: [endpoint_certificate]

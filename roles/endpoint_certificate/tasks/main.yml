- name: Install the operator's own certificate
  ansible.builtin.import_tasks: own.yml
  when: endpoint_certificate_file | length > 0
  tags: [endpoint_certificate]

- name: Issue a CA-signed certificate for this host
  ansible.builtin.import_tasks: sign.yml
  when: endpoint_certificate_file | length == 0 and not __endpoint_certificate_by_acme
  tags: [endpoint_certificate]

- name: Install the certificate that a control plane has ordered by ACME
  ansible.builtin.import_tasks: issued.yml
  when: __endpoint_certificate_by_acme
  tags: [endpoint_certificate]

# site.yml runs this before it deploys anything. issued.yml installs the certificate later, when the services' users exist.
- name: Order the certificate, and schedule its renewal
  ansible.builtin.include_tasks:
    file: acme_order.yml
    apply: {tags: [endpoint_certificate]}
  when: __endpoint_certificate_by_acme and 'control_plane' in group_names
  tags: [endpoint_certificate]

- name: End the renewal by ACME
  ansible.builtin.import_tasks: acme_remove.yml
  when: cluster_machine.leader and not (__endpoint_certificate_by_acme and cluster_machine.runs | intersect(['control_plane', 'proxies']))
  tags: [endpoint_certificate]

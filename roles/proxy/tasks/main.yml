- name: Run the proxy
  ansible.builtin.import_tasks: run.yml
  tags: [proxy, proxy_run]

- name: Run the floating address
  ansible.builtin.import_tasks: floating_address.yml
  when: proxy_floating_address is truthy
  tags: [proxy, proxy_run]

- name: Remove the floating address
  ansible.builtin.import_tasks: no_floating_address.yml
  when: proxy_floating_address is falsy and __proxy_floating.installed
  tags: [proxy, proxy_run]

- name: Install Prometheus
  ansible.builtin.import_tasks: install.yml
  tags: [monitoring, monitoring_install]

- name: Configure Prometheus
  ansible.builtin.import_tasks: configure.yml
  tags: [monitoring, monitoring_configure]

- name: Run Prometheus
  ansible.builtin.import_tasks: run.yml
  tags: [monitoring, monitoring_run]

- name: Run the broker
  ansible.builtin.import_tasks: run.yml
  tags: [storage_broker, storage_broker_run]

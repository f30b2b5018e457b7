- name: Install the object store
  ansible.builtin.import_tasks: install.yml
  tags: [object_store, object_store_install]

- name: Configure the object store
  ansible.builtin.import_tasks: configure.yml
  tags: [object_store, object_store_configure]

- name: Run the object store
  ansible.builtin.import_tasks: run.yml
  tags: [object_store, object_store_run]

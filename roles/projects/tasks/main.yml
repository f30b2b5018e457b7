- name: Ensure that a key for the public API exists
  ansible.builtin.import_tasks: key.yml
  tags: [projects]

- name: Configure the inventory's projects, branches and endpoints
  ansible.builtin.import_tasks: projects.yml
  tags: [projects]

- name: Get the connection details
  ansible.builtin.import_tasks: connection.yml

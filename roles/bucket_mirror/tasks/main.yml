- name: Configure the mirror
  ansible.builtin.import_tasks: configure.yml
  tags: [bucket_mirror]

- name: Run the mirror
  ansible.builtin.import_tasks: run.yml
  tags: [bucket_mirror]

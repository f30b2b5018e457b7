- name: Install Postgres
  ansible.builtin.import_tasks: install.yml
  tags: [postgres, postgres_install]

- name: Detect the exact Postgres build
  ansible.builtin.import_tasks: build.yml
  tags: [always]

- name: Install the JIT compiler of this build
  ansible.builtin.import_tasks: jit.yml
  tags: [postgres, postgres_install]

- name: Hold and save the package of this build
  ansible.builtin.import_tasks: keep.yml
  when: postgres_installed is defined # not in check mode on a bare host
  tags: [postgres, postgres_keep]

- name: Retire the majors that the inventory no longer lists
  ansible.builtin.import_tasks: retire.yml
  tags: [postgres]

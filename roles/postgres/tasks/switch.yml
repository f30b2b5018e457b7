# Included with postgres_build, one of the kept packages. Processes of another build go on; what starts from now on is of this one.
- name: Install this build of the server and of the other packages of its source
  neon_postgres_build:
    major: "{{ postgres_build | neon_major_of }}"
    version: "{{ postgres_build }}"
    state: installed

- name: Hold the Postgres package
  ansible.builtin.dpkg_selections:
    name: postgresql-{{ postgres_build | neon_major_of }}
    selection: hold

- name: Detect the exact Postgres build
  ansible.builtin.include_tasks: build.yml

- name: Check that a WAL redo helper starts on this build
  ansible.builtin.command:
    argv:
      - /usr/bin/env
      - LD_PRELOAD={{ neon_services_release_dir }}/postgres/pg{{ postgres_build | neon_major_of }}-{{ postgres_build }}/neon_redo.so
      - /usr/lib/postgresql/{{ postgres_build | neon_major_of }}/bin/postgres
    stdin: ""
  changed_when: false

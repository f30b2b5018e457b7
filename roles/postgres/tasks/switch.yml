# Included with postgres_build, one of the kept packages. Processes of another build go on; what starts from now on is of this one.
- name: Find the package
  ansible.builtin.find:
    paths: "{{ __postgres_packages }}"
    patterns: postgresql-{{ postgres_build | neon_major_of }}_{{ postgres_build | replace(':', '%3a') }}_*.deb
  register: __postgres_package
  failed_when: __postgres_package.matched != 1

- name: Install this build
  ansible.builtin.apt:
    deb: "{{ __postgres_package.files[0].path }}"
    allow_downgrade: true
    allow_change_held_packages: true
    install_recommends: false
    lock_timeout: 300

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

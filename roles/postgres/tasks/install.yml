- name: Prevent the package from creating a database cluster
  neon_files:
    files:
      - path: /etc/postgresql-common/createcluster.d/neon.conf
        content: "{{ lookup('ansible.builtin.file', 'postgresql-common/createcluster.d/neon.conf', rstrip=false) }}"
      - path: "{{ __postgres_packages }}"

- name: Update the apt cache, which check mode needs
  ansible.builtin.apt:
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  changed_when: false
  check_mode: false
  when: ansible_check_mode

- name: Install the Postgres server
  ansible.builtin.apt:
    name: "{{ ['postgresql-' ~ postgres_version] + postgres_extra_packages | neon_list }}"
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300

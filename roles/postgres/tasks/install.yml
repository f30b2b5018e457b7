- name: Prevent the package from creating a database cluster
  neon_files:
    files:
      - path: /etc/postgresql-common/createcluster.d/neon.conf
        content: "{{ lookup('ansible.builtin.file', 'postgresql-common/createcluster.d/neon.conf', rstrip=false) }}"
      - path: "{{ __postgres_packages }}"

- name: Install PGDG's signing key, and the certificates for HTTPS
  ansible.builtin.apt:
    name: [postgresql-common, ca-certificates]
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: postgres_repository_url is truthy and postgres_repository_key is falsy

- name: Add the Postgres apt repository
  neon_files:
    files: [{path: "{{ __postgres_sources }}", content: "{{ lookup('ansible.builtin.template', 'neon-postgres.sources.j2') }}"}]
  register: __postgres_repository
  when: postgres_repository_url is truthy

- name: Remove the Postgres apt repository
  ansible.builtin.file:
    path: "{{ __postgres_sources }}"
    state: absent
  when: postgres_repository_url is falsy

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
    name: "{{ __postgres_needed + postgres_extra_packages | neon_list }}"
    install_recommends: false
    update_cache: true
    cache_valid_time: "{{ 0 if postgres_repository_url else 3600 }}" # a recent cache may be older than the repository
    lock_timeout: 300
  register: __postgres_apt
  failed_when: __postgres_apt is failed and __postgres_apt.msg is not match('No package matching|Failed to update apt cache')
  when: not (ansible_check_mode and __postgres_repository is changed)

- name: Report a repository that apt cannot read
  ansible.builtin.fail:
    msg: >-
      The apt cache cannot be updated, and "apt-get update" on this host says why.
      {{ 'The host must reach ' ~ postgres_repository_url ~ ', and have the key of that repository. A new cluster can take Postgres from Debian instead:
      remove postgres_repository_url and postgres_versions from the inventory (docs/operate/postgres-versions.md)' if postgres_repository_url else '' }}
  when: __postgres_apt.msg | default('') is match('Failed to update apt cache')

- name: Report a package that apt does not offer
  ansible.builtin.fail:
    msg: >-
      {{ __postgres_apt.msg }}. Check postgres_versions, neon_extensions, postgres_extensions and postgres_extra_packages.
      Debian ships one major, and Debian 12 lacks some extensions: for others, this host must reach postgres_repository_url (docs/operate/postgres-versions.md)
  when: __postgres_apt.msg | default('') is match('No package matching')

- name: Generate the locales
  neon_locales:
    names: "{{ postgres_locales | neon_list }}"
  when: postgres_locales is truthy

# Computes start only with libraries for exactly this build, so a new one comes by playbooks/update_postgres.yml and not by itself.
- name: Hold the Postgres package against system upgrades
  ansible.builtin.dpkg_selections:
    name: postgresql-{{ postgres_version }}
    selection: hold

# Now, because archives drop a build when they have a newer one. When this one is gone already, the cluster works all the same, and
# the playbook that needs the package says so. A new release of this project is compiled against the same build's headers.
- name: Save the Postgres package for rollback, with its headers
  ansible.builtin.shell: # noqa: command-instead-of-module
    cmd: |
      apt-get --quiet download postgresql-{{ postgres_version }}={{ item }} &&
      apt-get --quiet download postgresql-server-dev-{{ postgres_version }}={{ item }}
    chdir: "{{ __postgres_packages }}"
    creates: "{{ __postgres_packages }}/postgresql-server-dev-{{ postgres_version }}_{{ item | replace(':', '%3a') }}_*.deb"
  loop: "{{ postgres_kept_builds | neon_list }}"
  register: __postgres_kept
  changed_when: __postgres_kept is changed and __postgres_kept.rc == 0
  failed_when: false

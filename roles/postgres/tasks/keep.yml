# Computes start only with libraries for exactly this build, so a new one comes by playbooks/update_postgres.yml and not by itself.
- name: Hold the Postgres package against system upgrades
  ansible.builtin.dpkg_selections:
    name: postgresql-{{ item.major }}
    selection: hold
  loop: "{{ postgres_builds | default([]) }}"
  when: ('postgresql-' ~ item.major) not in __postgres_host.held

# Now, because archives drop a build when they have a newer one. When this one is gone already, the cluster works all the same, and
# the playbook that needs the package says so. A new release of this project is compiled against the same build's headers.
- name: Save the Postgres packages for rollback, with the headers
  neon_postgres_build:
    major: "{{ item | neon_major_of }}"
    version: "{{ item }}"
    state: saved
  loop: "{{ postgres_kept_builds | neon_list | unique }}"
  when: item not in __postgres_host.kept or __postgres_jit | default({}) is changed
  register: __postgres_kept

- name: Query the installed Postgres builds
  neon_postgres_info:
    majors: "{{ __postgres_majors }}"
  register: __postgres_host

# The control node compiles the libraries of exactly these builds. postgres_installed is the one that static computes run by default.
- name: Record the installed Postgres builds
  ansible.builtin.set_fact:
    postgres_builds: "{{ __postgres_host.builds }}"
    postgres_installed: "{{ (__postgres_host.builds | selectattr('major', 'eq', postgres_version | int) | list + __postgres_host.builds) | first }}"
  when: __postgres_host.builds | length > 0

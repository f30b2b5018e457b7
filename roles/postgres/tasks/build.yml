- name: Query the installed Postgres build
  ansible.builtin.command:
    argv: [dpkg-query, --show, "--showformat=${db:Status-Status} ${Version}", "postgresql-{{ postgres_version }}"]
  register: __postgres_build
  changed_when: false
  failed_when: __postgres_build.rc not in [0, 1]
  check_mode: false

# The control node compiles the libraries of exactly this build.
- name: Record the installed Postgres build
  ansible.builtin.set_fact:
    postgres_installed:
      major: "{{ postgres_version }}"
      version: "{{ __postgres_build.stdout.split()[1] }}"
  when: __postgres_build.stdout is match('installed ')

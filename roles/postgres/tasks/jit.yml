# From Postgres 18 on, the server only recommends this package, and without it silently compiles nothing. It must have the version of
# the server, which may be held at a build that the repository has dropped.
- name: Install the JIT compiler's package
  ansible.builtin.apt:
    name: postgresql-{{ item.major }}-jit={{ item.version }}
    install_recommends: false
    lock_timeout: 300
  loop: "{{ postgres_builds | default([]) | selectattr('major', 'ge', 18) | list }}"
  register: __postgres_jit
  failed_when: __postgres_jit is failed and __postgres_jit.msg is not match(__postgres_not_offered)

- name: Warn about a build without JIT
  ansible.builtin.debug:
    msg: "WARNING: Postgres {{ item.item.version }} has no JIT, because apt lacks its package. Run playbooks/update_postgres.yml, and then site.yml."
  loop: "{{ __postgres_jit.results | default([]) }}"
  loop_control:
    label: "{{ item.item.version }}"
  when: item.msg | default('') is match(__postgres_not_offered)

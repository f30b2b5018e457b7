# Publishes postgres_before and postgres_wanted, with one build for each major to update, and has the packages of both here.
# With postgres_update_to, only the majors of those builds are updated.
- name: Wait for dpkg, which an interrupted run may have left running
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [apt-get, --option, DPkg::Lock::Timeout=300, check]
  changed_when: false
  check_mode: false

- name: Detect the exact Postgres build
  ansible.builtin.include_tasks: build.yml

- name: Check that Postgres is installed
  ansible.builtin.assert:
    that: __postgres_host.builds | length == __postgres_majors | length
    fail_msg: "{{ __postgres_servers | join(' or ') }} is not installed here, or only partly: run site.yml first"
    quiet: true

- name: Check that postgres_update_to names builds of the cluster's majors
  ansible.builtin.assert:
    that: __postgres_chosen | map('neon_major_of') | intersect(__postgres_majors) | length == __postgres_chosen | length
    fail_msg: "postgres_update_to is {{ postgres_update_to }}: name at most one package version for each of Postgres {{ __postgres_majors | join(', ') }}"
    quiet: true
  when: postgres_update_to is defined and 'pageservers' in group_names # compute hosts may have fewer majors

- name: Update the apt cache
  ansible.builtin.apt:
    update_cache: true
    lock_timeout: 300
  changed_when: false
  check_mode: false

- name: Query apt's candidate build
  ansible.builtin.command:
    argv: "{{ ['apt-cache', 'policy'] + __postgres_servers }}"
  environment: {LC_ALL: C}
  register: __postgres_policy
  changed_when: false
  check_mode: false

- name: Record the old and the new build
  ansible.builtin.set_fact:
    postgres_before: "{{ __postgres_updated | map('int') | map('extract', postgres_builds | items2dict('major', 'version')) | list }}"
    postgres_wanted: "{{ __postgres_updated | map('extract', __postgres_by_major) | list }}"
  vars:
    __postgres_new: "{{ __postgres_chosen or __postgres_policy.stdout | regex_findall('Candidate: (\\S+)') }}"
    __postgres_by_major: "{{ dict(__postgres_new | map('neon_major_of') | zip(__postgres_new)) }}"
    __postgres_updated: "{{ __postgres_majors | select('in', __postgres_by_major) | list }}"

- name: Report the planned update
  ansible.builtin.debug:
    msg: Postgres {{ postgres_before | zip(postgres_wanted) | map('join', ' would become ') | join(', ') or 'stays as it is' }}
  changed_when: postgres_before != postgres_wanted
  when: ansible_check_mode

- name: End the dry run before packages are downloaded
  ansible.builtin.meta: end_host
  when: ansible_check_mode

- name: Download the packages of both builds
  ansible.builtin.include_tasks: keep.yml
  vars:
    postgres_kept_builds: "{{ postgres_before + postgres_wanted }}"

- name: Check that the packages for update and rollback are present
  ansible.builtin.assert:
    that: item.missing | default([]) | length == 0
    fail_msg: >-
      The package of Postgres {{ item.item }} must be in {{ __postgres_packages }} for the update or its rollback, and apt does not
      offer it. Put that version of {{ item.missing | default([]) | join(', ') }} there, for example from snapshot.debian.org or
      apt-archive.postgresql.org.
    quiet: true
  loop: "{{ __postgres_kept.results }}"
  loop_control:
    label: "{{ item.item }}"

# The control node makes the libraries for these builds; the services find those of the build that they start.
- name: Select the libraries of the new build
  ansible.builtin.set_fact:
    postgres_builds: >-
      {{ postgres_builds | rejectattr('major', 'eq', item | neon_major_of | int) | list + [{'major': item | neon_major_of | int, 'version': item}] }}
  loop: "{{ postgres_wanted }}"

# Publishes postgres_before and postgres_wanted, and has the packages of both here. With postgres_update_to, that one is wanted.
- name: Wait for dpkg, which may still work for a run that was cut off
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [apt-get, --option, DPkg::Lock::Timeout=300, check]
  changed_when: false
  check_mode: false

- name: Note the exact build
  ansible.builtin.include_tasks: build.yml

- name: Refuse to update what is not installed
  ansible.builtin.assert:
    that: postgres_installed is defined
    fail_msg: "postgresql-{{ postgres_version }} is not installed here, or only half: run site.yml first"
    quiet: true

- name: Refresh the list of packages
  ansible.builtin.apt:
    update_cache: true
    lock_timeout: 300
  changed_when: false
  check_mode: false

- name: Ask which build is on offer
  ansible.builtin.command:
    argv: [apt-cache, policy, "postgresql-{{ postgres_version }}"]
  register: __postgres_policy
  changed_when: false
  check_mode: false

- name: Publish the old and the new build
  ansible.builtin.set_fact:
    postgres_before: "{{ postgres_installed.version }}"
    postgres_wanted: "{{ postgres_update_to | default(__postgres_policy.stdout | regex_search('Candidate: (\\S+)', '\\1') | first) }}"

- name: Say what a real run would do
  ansible.builtin.debug:
    msg: Postgres {{ postgres_before }} would become {{ postgres_wanted }}
  changed_when: postgres_before != postgres_wanted
  when: ansible_check_mode

- name: End a dry run, which has no packages to go on with
  ansible.builtin.meta: end_host
  when: ansible_check_mode

- name: Have the packages of both
  ansible.builtin.include_tasks: keep.yml
  vars:
    postgres_kept_builds: ["{{ postgres_before }}", "{{ postgres_wanted }}"]

- name: Look at the packages
  ansible.builtin.find:
    paths: "{{ __postgres_packages }}"
    patterns:
      - postgresql-{{ postgres_version }}_{{ postgres_before | replace(':', '%3a') }}_*.deb
      - postgresql-{{ postgres_version }}_{{ postgres_wanted | replace(':', '%3a') }}_*.deb
  register: __postgres_packages_here

- name: Refuse to begin what could not be taken back
  ansible.builtin.assert:
    that: __postgres_packages_here.matched == (1 if postgres_before == postgres_wanted else 2)
    fail_msg: >-
      The packages of Postgres {{ postgres_before }} and {{ postgres_wanted }} must both be in {{ __postgres_packages }}, and apt does not
      have them any more, or not their headers (postgresql-server-dev-{{ postgres_version }}).
      Put postgresql-{{ postgres_version }}_{{ postgres_before }}_*.deb there, for example from snapshot.debian.org.
    quiet: true

# The control node makes the libraries for this build; the services find those of the build that they start.
- name: Ask for the libraries of the new build
  ansible.builtin.set_fact:
    postgres_installed:
      major: "{{ postgres_version }}"
      version: "{{ postgres_wanted }}"

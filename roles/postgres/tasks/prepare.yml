# Publishes postgres_before and postgres_wanted, and has the packages of both here. With postgres_update_to, that one is wanted.
- name: Wait for dpkg, which an interrupted run may have left running
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [apt-get, --option, DPkg::Lock::Timeout=300, check]
  changed_when: false
  check_mode: false

- name: Detect the exact Postgres build
  ansible.builtin.include_tasks: build.yml

- name: Check that Postgres is installed
  ansible.builtin.assert:
    that: postgres_installed is defined
    fail_msg: "postgresql-{{ postgres_version }} is not installed here, or only partly: run site.yml first"
    quiet: true

- name: Update the apt cache
  ansible.builtin.apt:
    update_cache: true
    lock_timeout: 300
  changed_when: false
  check_mode: false

- name: Query apt's candidate build
  ansible.builtin.command:
    argv: [apt-cache, policy, "postgresql-{{ postgres_version }}"]
  register: __postgres_policy
  changed_when: false
  check_mode: false

- name: Record the old and the new build
  ansible.builtin.set_fact:
    postgres_before: "{{ postgres_installed.version }}"
    postgres_wanted: "{{ postgres_update_to | default(__postgres_policy.stdout | regex_search('Candidate: (\\S+)', '\\1') | first) }}"

- name: Report the planned update
  ansible.builtin.debug:
    msg: Postgres {{ postgres_before }} would become {{ postgres_wanted }}
  changed_when: postgres_before != postgres_wanted
  when: ansible_check_mode

- name: End the dry run before packages are downloaded
  ansible.builtin.meta: end_host
  when: ansible_check_mode

- name: Download the packages of both builds
  ansible.builtin.include_tasks: keep.yml
  vars:
    postgres_kept_builds: ["{{ postgres_before }}", "{{ postgres_wanted }}"]

- name: Find the downloaded packages
  ansible.builtin.find:
    paths: "{{ __postgres_packages }}"
    patterns:
      - postgresql-{{ postgres_version }}_{{ postgres_before | replace(':', '%3a') }}_*.deb
      - postgresql-{{ postgres_version }}_{{ postgres_wanted | replace(':', '%3a') }}_*.deb
  register: __postgres_packages_here

- name: Check that the packages for update and rollback are present
  ansible.builtin.assert:
    that: __postgres_packages_here.matched == (1 if postgres_before == postgres_wanted else 2)
    fail_msg: >-
      The packages of Postgres {{ postgres_before }} and {{ postgres_wanted }} must both be in {{ __postgres_packages }}, and apt no longer
      offers them or their headers (postgresql-server-dev-{{ postgres_version }}).
      Put postgresql-{{ postgres_version }}_{{ postgres_before }}_*.deb there, for example from snapshot.debian.org.
    quiet: true

# The control node makes the libraries for this build; the services find those of the build that they start.
- name: Select the libraries of the new build
  ansible.builtin.set_fact:
    postgres_installed:
      major: "{{ postgres_version }}"
      version: "{{ postgres_wanted }}"

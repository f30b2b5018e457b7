# Each task adds what it finds, and none fails, so that preflight can report all faults together.
- name: Check the names of variables and groups
  ansible.builtin.set_fact:
    __cluster_faults: "{{ groups | neon_misspelled(hostvars) }}"

- name: Check the groups and the values of variables
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + groups | neon_problems(hostvars, __cluster_runs and __cluster_keys | length == 0) }}"

- name: Check the certificates
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + groups | neon_certificate_problems(hostvars) }}"

- name: Check the Postgres majors
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + groups | neon_postgres_problems(hostvars, __cluster_answers) }}"

- name: Check that no generated secret is missing
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + __cluster_secrets.faults }}"

- name: Check the projects
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + __cluster_wanted_projects | neon_project_problems([] if __cluster_is_new else __cluster_listed_projects) }}"

- name: Check the settings for ACME
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + groups | neon_acme_problems(hostvars) }}"

# A cluster that runs already only gets a warning.
- name: Check that the compute hosts have one architecture
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + ([] if __cluster_runs else __cluster_mixed) }}"

- name: Check the hosts' findings, their clocks and the version of Ansible
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + __cluster_asked | neon_faults(ansible_version.full, now().timestamp()) }}"
  vars:
    __cluster_asked: "{{ __cluster_answers | dict2items | rejectattr('value.skipped', 'defined') | items2dict }}"

- name: Check that the outside services work
  ansible.builtin.set_fact:
    __cluster_faults: "{{ __cluster_faults + __cluster_outages.refused }}"

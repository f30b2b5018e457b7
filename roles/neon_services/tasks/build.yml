- name: Build the artifacts, once per platform
  neon_artifact:
    project: "{{ neon_services_project }}"
    cache: "{{ neon_services_cache }}"
    wanted: "{{ ansible_play_batch | neon_artifacts_wanted(hostvars) }}"
  register: __neon_services_built
  delegate_to: localhost
  connection: local
  become: false
  run_once: true
  vars:
    ansible_python_interpreter: "{{ ansible_playbook_python }}"

# Libraries for which this machine lacks the platform, a compiler or the headers. The first host that needs them compiles them for all.
- name: Update the apt cache of a host without Postgres that has to compile
  ansible.builtin.apt:
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  changed_when: false
  when:
    - postgres_builds is not defined and not ansible_check_mode
    - __neon_services_built.artifacts | neon_artifacts_to_compile(inventory_hostname, ansible_play_batch, hostvars) | length > 0
  any_errors_fatal: true

- name: Compile the missing libraries on a host that needs them
  neon_libraries:
    project: "{{ neon_services_project }}"
    archive: "{{ item.archive }}"
    postgres_major: "{{ item.postgres_major | default(omit, true) }}"
    postgres_version: "{{ item.postgres_version | default(omit, true) }}"
  loop: "{{ __neon_services_built.artifacts | neon_artifacts_to_compile(inventory_hostname, ansible_play_batch, hostvars) }}"
  loop_control:
    label: "{{ item.name }}"
  any_errors_fatal: true

- name: Record the release directory and its programs
  ansible.builtin.set_fact:
    neon_services_release_dir: /opt/neon/{{ __neon_services_release.name }}
    neon_services_programs: "{{ __neon_services_release.programs }}"
  vars:
    __neon_services_mine: "{{ __neon_services_built.artifacts | neon_artifacts_of(hostvars[inventory_hostname]) }}"
    __neon_services_release: "{{ __neon_services_mine | selectattr('kind', 'eq', 'release') | first }}"

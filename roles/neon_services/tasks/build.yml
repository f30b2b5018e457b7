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

# Libraries for a server build whose headers this machine does not have. The first host that needs them compiles them for all.
- name: Compile the missing libraries on a host that needs them
  neon_libraries:
    project: "{{ neon_services_project }}"
    archive: "{{ item.archive }}"
    postgres_major: "{{ item.postgres_major }}"
    postgres_version: "{{ item.postgres_version }}"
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

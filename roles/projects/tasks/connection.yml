# Once, on a host with a control plane: for verify.yml, which runs where the proxies are.
- name: Get the connection details of the first project
  neon_connection:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    project: "{{ __projects_present[0].name }}"
  register: __projects_asked
  no_log: true
  failed_when: false # no_log would hide the error, so the next task reports it
  when: __projects_present | length > 0 and not ansible_check_mode
  tags: [projects, verify]

- name: Report why there are no connection details
  ansible.builtin.fail:
    msg: "{{ __projects_asked.msg }}"
  when: __projects_asked is not skipped and __projects_asked.uri is not defined
  tags: [projects, verify]

# Once, on a host with a control plane: for verify.yml, which runs where the proxies are.
- name: Get the connection details of the first project
  neon_connection:
    api_url: "{{ projects_api_url }}"
    api_key_file: "{{ projects_api_key_file }}"
    project: "{{ __projects_present[0].name }}"
  register: __projects_asked
  no_log: true
  when: __projects_present | length > 0 and not ansible_check_mode
  tags: [projects, verify]

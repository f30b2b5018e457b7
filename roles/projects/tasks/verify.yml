- name: Verify that a client can commit and read through this proxy
  neon_sql_check:
    host: "{{ __projects_connection.host }}"
    hostaddr: "{{ cluster_address }}"
    port: "{{ __projects_connection.port }}"
    user: "{{ __projects_connection.user }}"
    password: "{{ __projects_connection.password }}"
    database: "{{ __projects_connection.database }}"
    sslmode: require
    timeout_s: "{{ projects_verify_timeout_s }}"
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
  register: __projects_answer
  tags: [projects, verify]

- name: Verify that the floating address answers
  ansible.builtin.wait_for:
    host: "{{ proxy_floating_address }}"
    port: "{{ __projects_connection.port }}"
    timeout: 60
    msg: >-
      The floating address {{ proxy_floating_address }} does not answer on {{ inventory_hostname }}: see journalctl -u floating_address on
      the proxies, and the requirements in docs/operate/one-address.md
  when: proxy_floating_address | default('') is truthy
  tags: [projects, verify]

- name: Create the directory of connection strings on the control node
  ansible.builtin.file:
    path: "{{ projects_uri_file | dirname }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  connection: local
  become: false
  run_once: true
  tags: [projects, verify]

# Two files: asyncpg and others send parameters that they do not know to the server, which refuses libpq's timeouts.
- name: Save the connection strings, with their password, to private files
  ansible.builtin.copy:
    content: "{{ __projects_connection.uri | replace('?sslmode=require', __projects_tls) }}{{ __projects_address }}{{ item.parameters }}\n"
    dest: "{{ projects_uri_file }}{{ item.suffix }}"
    mode: "0600"
  loop:
    - {suffix: "", parameters: ""}
    - {suffix: .libpq, parameters: "{{ __projects_timeouts }}"}
  delegate_to: localhost
  connection: local
  become: false
  run_once: true
  no_log: true
  diff: false
  tags: [projects, verify]

- name: Report how to connect
  ansible.builtin.debug:
    msg: "{{ __projects_how_to }}"
  run_once: true
  tags: [projects, verify]

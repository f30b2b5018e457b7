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

- name: Save the connection string, with its password, to a private file
  ansible.builtin.copy:
    content: "{{ __projects_connection.uri }}{{ __projects_address }}\n"
    dest: "{{ projects_uri_file }}"
    mode: "0600"
  delegate_to: localhost
  connection: local
  become: false
  run_once: true
  no_log: true
  diff: false
  tags: [projects, verify]

- name: Link the connection string into the clone, where scripts for release 0.2.0 read it
  ansible.builtin.file:
    path: "{{ cluster_project }}/.cache/connections{{ item.name }}"
    src: "{{ item.src | default(omit) }}"
    state: "{{ item.state }}"
    mode: "{{ item.mode | default(omit) }}"
    force: true
  loop:
    - {name: "", state: directory, mode: "0700"}
    - {name: "/{{ neon_zone }}", state: link, src: "{{ projects_uri_file }}"}
  delegate_to: localhost
  connection: local
  become: false
  run_once: true
  when: cluster_in_clone and projects_uri_file == __projects_uri_file
  tags: [projects, verify]

- name: Report how to connect
  ansible.builtin.debug:
    msg: "{{ __projects_how_to }}"
  run_once: true
  tags: [projects, verify]

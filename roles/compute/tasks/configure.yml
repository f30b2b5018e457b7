- name: Create the compute's user
  ansible.builtin.user:
    name: "{{ __compute_user }}"
    uid: "{{ cluster_compute_first_uid + compute_pg_port | int }}"
    system: true
    home: /nonexistent
    create_home: false
    shell: /usr/sbin/nologin

- name: Create the compute's data directory
  ansible.builtin.command:
    argv: [install, --directory, --mode=0700, "{{ compute_data_dir }}"] # the module file would close those above it, too
    creates: "{{ compute_data_dir }}"

- name: Write the compute spec
  neon_files:
    files:
      - path: "{{ __compute_config }}"
        content: "{{ {'spec': __compute_spec, 'compute_ctl_config': {'jwks': {'keys': []}}} | to_nice_json }}\n"
        owner: postgres
        mode: "0600"

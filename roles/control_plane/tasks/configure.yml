- name: Install the object storage credentials, the password encryption key and the admin commands
  neon_files:
    files: "{{ remote_storage_files + __control_plane_files + ([__control_plane_key_command] if remote_storage_encryption else []) }}"

- name: Install the settings of the OIDC provider
  neon_files:
    files: ["{{ __control_plane_oidc_config }}"]
  when: control_plane_oidc_issuer is truthy

- name: Remove the client secret of a former OIDC provider
  ansible.builtin.file:
    path: "{{ __control_plane_oidc_file }}"
    state: absent
  when: control_plane_oidc_issuer is falsy

- name: Create the directory for the copy of the control log
  ansible.builtin.file:
    path: "{{ __control_plane_state_dir }}"
    state: directory
    owner: "{{ cluster_user }}"
    group: "{{ cluster_user }}"
    mode: "0700"

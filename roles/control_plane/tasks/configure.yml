- name: Install the secrets, the admin commands and the directory for the copy of the control log
  neon_files:
    files: "{{ remote_storage_files + __control_plane_files + ([__control_plane_key_command] if remote_storage_encryption else []) }}"

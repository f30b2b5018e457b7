- name: Install the object storage credentials, the password encryption key and the admin commands
  neon_files:
    files: "{{ remote_storage_files + __control_plane_files }}"

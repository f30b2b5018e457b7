- name: Create the data directory and install the object storage credentials
  neon_files:
    files: "{{ remote_storage_files + [{'path': safekeeper_data_dir, 'owner': cluster_user, 'mode': '0700'}] }}"

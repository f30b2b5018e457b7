- name: Create the endpoints' data directory
  neon_files:
    files: [{path: "{{ compute_agent_data_dir }}", owner: postgres, mode: "0700"}]

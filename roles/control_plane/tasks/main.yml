- name: Configure the control plane
  ansible.builtin.import_tasks: configure.yml
  tags: [control_plane, control_plane_configure]

- name: Run the control plane
  ansible.builtin.import_tasks: run.yml
  tags: [control_plane, control_plane_run]

- name: Stop and remove the service of the floating address
  neon_uninstall:
    config_dir: "{{ cluster_config_dir }}"
    units: [floating_address.service]
    purge: true

- name: Remove the program of the floating address
  ansible.builtin.file:
    path: "{{ __proxy_floating_program | dirname }}"
    state: absent

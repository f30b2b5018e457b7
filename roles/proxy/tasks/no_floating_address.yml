- name: Stop and remove keepalived's unit
  neon_uninstall:
    config_dir: "{{ cluster_config_dir }}"
    units: [floating_address.service]
    purge: true

- name: Remove keepalived's configuration
  ansible.builtin.file:
    path: "{{ __proxy_floating_config | dirname }}"
    state: absent

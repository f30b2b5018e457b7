- name: Unpack the missing artifacts
  neon_install:
    artifacts: "{{ __neon_services_built.artifacts | neon_install_list(hostvars[inventory_hostname]) }}"

- name: Enable and start the control plane
  neon_service:
    name: control_plane.service
    unit: "{{ lookup('ansible.builtin.template', 'control_plane.service.j2') }}"
    code: "{{ {neon_services_release_dir: neon_services_programs.control_plane} }}"
    reads: >-
      {{ [remote_storage_credentials_file, __control_plane_key_file, __control_plane_signing_key]
         + ([__control_plane_oidc_file] if control_plane_oidc_issuer else []) }}
    status_url: http://{{ cluster_local_address }}:{{ control_plane_port }}/status
  throttle: 1

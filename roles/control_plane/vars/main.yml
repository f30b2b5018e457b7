__control_plane_key_file: "{{ cluster_config_dir }}/control_plane-passwords.key"
__control_plane_signing_key: "{{ cluster_token_dir }}/signing.pem"
__control_plane_state_dir: /var/lib/neon-control-plane
__control_plane_https_port: "{{ cluster_topology.proxies | map(attribute='https_port') | first | default(cluster_defaults.proxy_https_port) }}"
__control_plane_oidc_file: "{{ cluster_config_dir }}/control_plane-oidc.json"
__control_plane_oidc_settings:
  allowed_groups: "{{ control_plane_oidc_allowed_groups | neon_list | map('string') | list }}"
  allowed_domains: "{{ control_plane_oidc_allowed_domains | neon_list | map('string') | list }}"
  issuer: "{{ control_plane_oidc_issuer }}"
  client_id: "{{ control_plane_oidc_client_id | string }}"
  client_secret: "{{ control_plane_oidc_client_secret | string }}"
  scopes: "{{ control_plane_oidc_scopes | neon_list | map('string') }}"
  groups_claim: "{{ control_plane_oidc_groups_claim }}"
  admin_groups: "{{ control_plane_oidc_admin_groups | neon_list | map('string') }}"
  ca_certificate: "{{ control_plane_oidc_ca_certificate }}"
  console_url: "{{ control_plane_console_url }}"
__control_plane_arguments: >-
  {{ ['run', '--listen', control_plane_listen_address ~ ':' ~ control_plane_port, '--zone', control_plane_zone,
      '--proxy-port', control_plane_proxy_port | string, '--password-key-file', __control_plane_key_file,
      '--projects-limit', control_plane_projects_limit | string, '--branches-limit', control_plane_branches_limit | string,
      '--max-autoscaling-limit', control_plane_max_autoscaling_limit | string,
      '--preload-libraries=' ~ control_plane_preload_libraries | neon_list | join(','),
      '--auth-private-key-file', __control_plane_signing_key, '--auth-public-key-path', cluster_public_keys,
      '--state-dir', __control_plane_state_dir, '--remote-storage', control_plane_remote_storage | to_toml_value]
     + ([] if control_plane_max_offline_interval_s is none else ['--max-offline-interval', control_plane_max_offline_interval_s | string])
     + ([] if cluster_topology.bucket_mirror_url is none else ['--mirror-url', cluster_topology.bucket_mirror_url])
     + (['--oidc-config', __control_plane_oidc_file] if control_plane_oidc_issuer else [])
     + ([] if control_plane_secondaries | bool else ['--no-secondaries'])
     + (['--extensions=' ~ neon_extensions | neon_list | join(',')] if neon_extensions | default([]) else [])
     + ([] if control_plane_allowed_extensions is none
        else ['--allowed-extensions=' ~ control_plane_allowed_extensions | neon_list | join(',')]) }}
__control_plane_files:
  - path: "{{ __control_plane_key_file }}"
    content: "{{ control_plane_password_key }}\n"
    owner: "{{ cluster_user }}"
    mode: "0600"
    fixed: the passwords of this cluster are encrypted with it. Set control_plane_password_key to the content of that file
  - path: "{{ __control_plane_oidc_file }}" # emptied without a provider, so that no former client secret stays
    content: "{{ __control_plane_oidc_settings | to_nice_json if control_plane_oidc_issuer else '' }}\n"
    owner: "{{ cluster_user }}"
    mode: "0600"
  - path: "{{ __control_plane_state_dir }}"
    owner: "{{ cluster_user }}"
    mode: "0700"
  - path: /usr/local/sbin/neon-api-key
    content: "{{ lookup('ansible.builtin.template', 'neon-api-key.j2') }}"
    mode: "0755"
  - path: /usr/local/sbin/neon-admin
    content: "{{ lookup('ansible.builtin.template', 'neon-admin.j2') }}"
    mode: "0755"
__control_plane_key_command:
  path: /usr/local/sbin/neon-keys
  content: |
    #!/bin/sh
    # Ansible managed
    exec {{ remote_storage_as_service | map('quote') | join(' ') }} \
      {{ neon_services_release_dir }}/bin/neon-keys --remote-storage {{ control_plane_remote_storage | to_toml_value | quote }} "$@"
  mode: "0755"

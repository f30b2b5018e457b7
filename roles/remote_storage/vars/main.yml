# What services read the keys from. In their environment all their children would have them, too.
remote_storage_credentials_file: "{{ cluster_config_dir }}/remote_storage.credentials"
__remote_storage_endpoint: "{{ {'endpoint': remote_storage_endpoint} if remote_storage_endpoint else {} }}"
__remote_storage_s3: >-
  {{ {'bucket_name': remote_storage_bucket, 'bucket_region': remote_storage_region}
     | combine(__remote_storage_endpoint) }}
# By the epoch a service sees that its cluster was recovered on other hosts, and ends.
remote_storage_environment: >-
  {{ __remote_storage_environment + (['AWS_CA_BUNDLE=' ~ __remote_storage_ca.path] if remote_storage_ca_certificate else []) }}
__remote_storage_environment:
  - AWS_SHARED_CREDENTIALS_FILE={{ remote_storage_credentials_file }}
  - NEON_CLUSTER_EPOCH={{ cluster_epoch }}
  - NEON_CLUSTER_EPOCH_KEY={{ __remote_storage_prefix }}cluster_epoch
# The same for a unit, where $ stands for itself.
remote_storage_unit_environment: "{{ remote_storage_environment | map('to_systemd_argument') | join(' ') | replace('$$', '$') }}"
__remote_storage_prefix: "{{ remote_storage_prefix | regex_replace('/*$', '') ~ ('/' if remote_storage_prefix else '') }}"
# Neon's remote_storage table, for each service that writes.
remote_storage_pageserver: >-
  {{ {'local_path': remote_storage_local_path ~ '/pageserver'} if remote_storage_local_path
     else __remote_storage_s3 | combine({'prefix_in_bucket': __remote_storage_prefix ~ 'pageserver'}, __remote_storage_with_keys) }}
remote_storage_safekeeper: >-
  {{ {'local_path': remote_storage_local_path ~ '/safekeeper'} if remote_storage_local_path
     else __remote_storage_s3 | combine({'prefix_in_bucket': __remote_storage_prefix ~ 'safekeeper'}, __remote_storage_with_keys) }}
# The control plane's objects begin with control/ by themselves.
remote_storage_control_plane: >-
  {{ {'local_path': remote_storage_local_path} if remote_storage_local_path
     else __remote_storage_root | combine(remote_storage_encryption) }}
__remote_storage_root: "{{ __remote_storage_s3 | combine({'prefix_in_bucket': __remote_storage_prefix} if remote_storage_prefix else {}) }}"
# What encryption at rest adds to a table. The data keys of all services are beside the control plane's objects.
remote_storage_encryption: >-
  {{ {'encryption': {'root_keys_command': remote_storage_encryption_key_command | trim}} if remote_storage_encryption_key_command
     else {'encryption': {'root_keys_file': remote_storage_root_keys_file}} if remote_storage_encryption_key else {} }}
__remote_storage_with_keys: >-
  {{ {'encryption': remote_storage_encryption.encryption | combine({'keys': __remote_storage_root})} if remote_storage_encryption else {} }}
remote_storage_root_keys_file: "{{ cluster_config_dir }}/remote_storage.root-keys"
remote_storage_root_key_files: "{{ [__remote_storage_root_keys] if remote_storage_encryption_key else [] }}"
__remote_storage_root_keys:
  path: "{{ remote_storage_root_keys_file }}"
  content: "{{ remote_storage_encryption_key | trim | lower }}\n"
  owner: "{{ cluster_user }}"
  mode: "0600"
  fixed: the bucket is encrypted with it. Restore remote_storage_encryption_key, or run playbooks/rotate_root_key.yml to its end
# Runs a command as the services do: as their user, and with the HTTP proxies of systemd instead of those of the login.
remote_storage_as_service: "{{ remote_storage_as_user + remote_storage_environment }}"
remote_storage_as_user: "{{ ['bash', '-c', __remote_storage_proxies, 'bash', 'runuser', '-u', cluster_user, '--', 'env', '--chdir=/'] }}"
__remote_storage_proxies: >-
  unset $(compgen -e | grep -ix '.*_proxy'); set -a; eval "$(systemctl show-environment | grep -i '^[a-z]*_proxy=')"; exec "$@"
# How neon-admin opens the bucket: Storage in neon_services/admin/programs.py.
remote_storage_for_admin:
  pages: "{{ remote_storage_pageserver | to_toml_value }}"
  wal: "{{ remote_storage_safekeeper | to_toml_value }}"
  encrypted: "{{ remote_storage_encryption | length > 0 }}"
  libraries: "{{ neon_services_release_dir }}/postgres"
  as_service: "{{ remote_storage_as_service }}"
# Tells a recovery whether it has the key that sealed the passwords in the bucket.
remote_storage_password_key: "{{ control_plane_password_key | neon_fingerprint if control_plane_password_key is defined else '' }}"
# What each service that uses the storage writes to its host first: keys, and what stands in for a bucket, if any.
remote_storage_files: "{{ __remote_storage_access_files + remote_storage_root_key_files }}"
__remote_storage_access_files: >-
  {{ [__remote_storage_keys] + ([__remote_storage_ca] if remote_storage_ca_certificate else [])
     + (__remote_storage_directories if remote_storage_local_path else []) }}
__remote_storage_ca:
  path: "{{ cluster_config_dir }}/remote_storage.ca.pem"
  content: "{{ remote_storage_ca_certificate | trim }}\n"
  mode: "0644"
__remote_storage_keys:
  path: "{{ remote_storage_credentials_file }}"
  content: |
    # Ansible managed
    {% if not remote_storage_local_path %}
    [default]
    {% if remote_storage_credential_process %}
    credential_process = {{ remote_storage_credential_process | trim }}
    {% else %}
    aws_access_key_id = {{ remote_storage_access_key }}
    aws_secret_access_key = {{ remote_storage_secret_key }}
    {% if remote_storage_session_token %}
    aws_session_token = {{ remote_storage_session_token }}
    {% endif %}
    {% endif %}
    {% endif %}
  owner: "{{ cluster_user }}"
  mode: "0600"
__remote_storage_directories:
  - {path: "{{ remote_storage_local_path }}/pageserver", owner: "{{ cluster_user }}", mode: "0700"}
  - {path: "{{ remote_storage_local_path }}/safekeeper", owner: "{{ cluster_user }}", mode: "0700"}
  - {path: "{{ remote_storage_local_path }}/control", owner: "{{ cluster_user }}", mode: "0700"}
# The bucket, as modules take it.
remote_storage_store:
  endpoint: "{{ remote_storage_endpoint }}"
  region: "{{ remote_storage_region }}"
  bucket: "{{ remote_storage_bucket }}"
  prefix: "{{ remote_storage_prefix }}"
  access_key: "{{ '' if remote_storage_credential_process else remote_storage_access_key }}"
  secret_key: "{{ '' if remote_storage_credential_process else remote_storage_secret_key }}"
  session_token: "{{ remote_storage_session_token }}"
  credential_process: "{{ remote_storage_credential_process }}"
  ca_certificate: "{{ remote_storage_ca_certificate }}"

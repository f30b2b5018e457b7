__backup_here: "{{ inventory_hostname == backup_host and backup_branches | length > 0 }}"
__backup_to_bucket: "{{ backup_target is match('s3://') }}"
__backup_state_dir: /var/lib/neon-backup
# The drill must decrypt, and the operator's secret key stays outside the cluster. So the host has a key of its own.
__backup_drill_key: "{{ __backup_state_dir }}/drill.key"
__backup_credentials: "{{ cluster_config_dir }}/backup.credentials"
__backup_ca: "{{ cluster_config_dir }}/backup.ca.pem"
__backup_units: [neon-backup.timer, neon-backup.service, neon-backup-drill.timer, neon-backup-drill.service]
__backup_environment: >-
  {{ ['AWS_SHARED_CREDENTIALS_FILE=' ~ __backup_credentials] + (['AWS_CA_BUNDLE=' ~ __backup_ca] if backup_s3_ca_certificate else []) }}
__backup_common: >-
  {{ ['--reports', cluster_drill_dir, '--s3-region', backup_s3_region]
     + (['--s3-endpoint', backup_s3_endpoint] if backup_s3_endpoint else []) }}
__backup_command: >-
  {{ ['/usr/local/sbin/neon-admin', 'backup'] + backup_branches | neon_list + __backup_common
     + ['--to', backup_target, '--interval', backup_interval, '--base-every', backup_base_every]
     + (['--keep', backup_keep] if backup_keep else [])
     + (['--identity', __backup_drill_key] if backup_age_recipients else [])
     + ['--encrypt-to'] | product(backup_age_recipients | neon_list) | flatten }}
__backup_check_command: >-
  {{ ['/usr/local/sbin/neon-admin', 'backup', '--check', '--to', backup_target] + backup_branches | neon_list
     + ['--encrypt-to'] | product(backup_age_recipients | neon_list) | flatten }}
__backup_drill_command: >-
  {{ ['/usr/local/sbin/neon-admin', 'verify-backup'] + backup_branches | neon_list + __backup_common
     + ['--from', backup_target, '--rotate', '--directory', backup_drill_directory]
     + (['--identity', __backup_drill_key] if backup_age_recipients else []) }}
__backup_directories:
  - {path: "{{ cluster_drill_dir }}", owner: "{{ cluster_user }}", mode: "0755"}
  - {path: "{{ __backup_state_dir }}", owner: "{{ cluster_user }}", mode: "0700"}
__backup_target_directory: "{{ [] if 'backups' in cluster_outages else [{'path': backup_target, 'owner': cluster_user, 'mode': '0700'}] }}"
__backup_bucket_files:
  - path: "{{ __backup_credentials }}"
    content: |
      [default]
      aws_access_key_id = {{ backup_s3_access_key }}
      aws_secret_access_key = {{ backup_s3_secret_key }}
    owner: "{{ cluster_user }}"
    mode: "0600"
  - {path: "{{ __backup_ca }}", content: "{{ backup_s3_ca_certificate | trim }}\n"}
__backup_unit_files:
  - {path: /etc/systemd/system/neon-backup.service, content: "{{ lookup('ansible.builtin.template', 'neon-backup.service.j2') }}"}
  - {path: /etc/systemd/system/neon-backup.timer, content: "{{ lookup('ansible.builtin.template', 'neon-backup.timer.j2') }}"}
  - path: /etc/systemd/system/neon-backup-drill.service
    content: "{{ lookup('ansible.builtin.template', 'neon-backup-drill.service.j2') }}"
  - path: /etc/systemd/system/neon-backup-drill.timer
    content: "{{ lookup('ansible.builtin.template', 'neon-backup-drill.timer.j2') }}"

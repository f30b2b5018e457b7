- name: Validate the backup's host and target
  ansible.builtin.assert:
    that:
      - backup_host in groups.control_plane
      - backup_target is match('/.|s3://.')
      - not __backup_to_bucket or (backup_s3_access_key is truthy and backup_s3_secret_key is truthy)
    fail_msg: >-
      backup_branches needs a backup_host in the group control_plane (it is '{{ backup_host }}'), and a backup_target (it is
      '{{ backup_target }}') that is an absolute directory, or s3://BUCKET/PREFIX with backup_s3_access_key and backup_s3_secret_key
    quiet: true

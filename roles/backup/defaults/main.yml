backup_branches: []
backup_host: "{{ groups.control_plane | first }}"
backup_target: ""
backup_interval: 1m
backup_base_every: 7d
backup_keep: 30d
backup_age_recipients: []
backup_s3_endpoint: ""
backup_s3_region: us-east-1
backup_s3_access_key: ""
backup_s3_secret_key: ""
backup_s3_ca_certificate: ""
backup_drill_directory: /var/tmp

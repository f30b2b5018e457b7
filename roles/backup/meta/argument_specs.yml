argument_specs:
  main:
    short_description: Schedule backups for stock Postgres, and their daily drill
    description: Runs on every control plane host. Those other than backup_host lose the schedule. It deletes no backup.
    options:
      backup_branches:
        description: >-
          The branches to back up, each as PROJECT/BRANCH, or * for the default branch of every project. To end the schedule,
          empty it and keep backup_target.
        type: list
        elements: str
      backup_host:
        description: The host of the group control_plane that runs the backups. By default the first.
        type: str
      backup_target:
        description: An absolute directory on that host, or s3://BUCKET/PREFIX.
        type: str
      backup_interval:
        description: Time between the end of one run and the start of the next.
        type: str
      backup_base_every:
        description: Time between base backups.
        type: str
      backup_keep:
        description: How far back a restore must be possible. Empty keeps everything.
        type: str
      backup_age_recipients:
        description: Public keys of age that the backups are encrypted to. Empty means no encryption.
        type: list
        elements: str
      backup_s3_endpoint:
        description: URL of the target's store. Empty means AWS.
        type: str
      backup_s3_region:
        description: Region of the target's bucket.
        type: str
      backup_s3_access_key:
        description: Access key for the target's bucket.
        type: str
      backup_s3_secret_key:
        description: Its secret key. Keep it in a vault.
        type: str
      backup_s3_ca_certificate:
        description: PEM text of a private CA of that store. Empty means the system's CAs.
        type: str
      backup_drill_directory:
        description: A directory with room for the drill's restore, which all users may enter.
        type: path

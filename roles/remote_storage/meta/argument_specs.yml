argument_specs:
  main: &main
    short_description: Give this host access to the object storage of the cluster
    options: &options
      remote_storage_bucket:
        description: Name of the bucket.
        type: str
        default: neon
      remote_storage_region:
        description: Region of the bucket.
        type: str
        default: us-east-1
      remote_storage_endpoint:
        description: URL of the S3 service; empty for AWS. Defaults to the host of the group object_store, if there is one.
        type: str
      remote_storage_prefix:
        description: Prefix of all object keys, so that clusters can share a bucket.
        type: str
        default: ""
      remote_storage_local_path:
        description: Directory to use instead of a bucket, for a cluster on one machine.
        type: str
        default: ""
      remote_storage_access_key:
        description: S3 access key. Required unless remote_storage_local_path or remote_storage_credential_process is set.
        type: str
      remote_storage_secret_key:
        description: S3 secret key. Required with the access key.
        type: str
      remote_storage_session_token:
        description: Session token of temporary credentials. It is not renewed.
        type: str
        default: ""
      remote_storage_credential_process:
        description: >-
          Command on the hosts that prints credentials in the format of AWS's credential_process. Services rerun it to renew
          them.
        type: str
        default: ""
      remote_storage_ca_certificate:
        description: CA certificates (PEM text) that verify the store. If empty, each host's system CAs do.
        type: str
        default: ""
      remote_storage_encryption_key:
        description: >-
          Root key of encryption at rest, 64 hex digits; empty for none. Without it the bucket cannot be read. Only
          playbooks/encrypt.yml adds it to an existing cluster, and only playbooks/rotate_root_key.yml changes it.
        type: str
        default: ""
      remote_storage_encryption_key_command:
        description: Command on the hosts that prints the root key, instead of remote_storage_encryption_key.
        type: str
        default: ""
      remote_storage_take_over:
        description: Take over the bucket of a permanently lost cluster, never of a live one. playbooks/recover.yml sets it.
        type: bool
        default: false
      remote_storage_other_hosts:
        description: For a takeover, addresses of the former hosts that are now unused or belong to other machines.
        type: list
        elements: str
        default: []
  bucket:
    short_description: Create the bucket and prove that it can be written and read
    options: *options

argument_specs:
  main:
    short_description: Keep a copy of the bucket at another site
    options: &options
      bucket_mirror_bucket:
        description: Bucket of the mirror. Required unless bucket_mirror_local_path is set.
        type: str
        default: ""
      bucket_mirror_region:
        description: Region of that bucket.
        type: str
        default: us-east-1
      bucket_mirror_endpoint:
        description: URL of its S3 service; empty for AWS.
        type: str
        default: ""
      bucket_mirror_prefix:
        description: Prefix of the mirror's objects.
        type: str
        default: ""
      bucket_mirror_access_key:
        description: S3 access key of that bucket. Only the mirror's host gets it.
        type: str
        default: ""
      bucket_mirror_secret_key:
        description: S3 secret key of that bucket.
        type: str
        default: ""
      bucket_mirror_ca_certificate:
        description: CA certificates (PEM text) that verify that store. If empty, the host's system CAs do.
        type: str
        default: ""
      bucket_mirror_local_path:
        description: Directory on the mirror's host to use instead of a bucket.
        type: str
        default: ""
      bucket_mirror_source_access_key:
        description: S3 access key that may only read the cluster's bucket. If empty, the mirror gets the cluster's credentials.
        type: str
        default: ""
      bucket_mirror_source_secret_key:
        description: S3 secret key that goes with bucket_mirror_source_access_key.
        type: str
        default: ""
      bucket_mirror_retention:
        description: How long restore points are kept, an hour at least.
        type: str
        default: 14d
      bucket_mirror_interval:
        description: Time between two restore points while the cluster is written.
        type: str
        default: 12s
      bucket_mirror_http_port:
        description: Port of the status and the metrics.
        type: int
        default: 7690
      bucket_mirror_time:
        description: For playbooks/recover.yml, the time of the restore point to recover from, or C(latest).
        type: str
  restore:
    short_description: Fill the cluster's new bucket from a restore point
    options: *options

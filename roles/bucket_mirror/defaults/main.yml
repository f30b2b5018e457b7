# meta/argument_specs.yml describes these.
bucket_mirror_bucket: ""
bucket_mirror_region: us-east-1
bucket_mirror_endpoint: ""
bucket_mirror_prefix: ""
bucket_mirror_access_key: ""
bucket_mirror_secret_key: ""
bucket_mirror_ca_certificate: ""
bucket_mirror_local_path: ""
bucket_mirror_source_access_key: ""
bucket_mirror_source_secret_key: ""
bucket_mirror_retention: 14d
bucket_mirror_interval: 12s
bucket_mirror_http_port: 7690

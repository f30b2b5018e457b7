remote_storage_bucket: neon
remote_storage_region: us-east-1
# By default the store of the group object_store. Empty means the provider's own endpoint for the region.
remote_storage_endpoint: "{{ cluster_topology.object_store_endpoint or '' }}"
# Pageservers, safekeepers and control planes share the bucket, each below a prefix of its own.
remote_storage_prefix: ""
# A directory instead of a bucket: for a cluster on one machine only.
remote_storage_local_path: ""
# Said by playbooks/recover.yml: this cluster takes the place of one that is gone for good.
remote_storage_take_over: false
# Addresses that hosts of that other cluster had, and that are other machines' now, or nobody's.
remote_storage_other_hosts: []
# The root key that turns on encryption at rest, 64 hexadecimal digits. Or a command on the hosts that prints it.
remote_storage_encryption_key: ""
remote_storage_encryption_key_command: ""
# No default for the keys: set them in a vault or a lookup.
# remote_storage_access_key:
# remote_storage_secret_key:
# For temporary keys. Services restart when it changes, and lose the bucket when it expires.
remote_storage_session_token: ""
# Instead of keys: a command on the hosts that prints them. Services run it again before they expire.
remote_storage_credential_process: ""
# The PEM text of a private CA. Empty: the CAs of each host's system.
remote_storage_ca_certificate: ""

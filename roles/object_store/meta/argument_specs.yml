argument_specs:
  main:
    short_description: Run an S3 object store (SeaweedFS) on this host
    description:
      - For labs and small installations without an object store of their own. One node, no replication of its own.
      - Only S3 is reachable from other hosts; the store's inner services listen on the loopback interface.
    options:
      object_store_listen_address:
        description: Listen address of S3. Defaults to the mesh address, or all addresses without a mesh.
        type: str
      object_store_port:
        description: S3 port.
        type: int
        default: 8333
      object_store_user:
        description: System user that runs the store.
        type: str
        default: object-store
      object_store_data_dir:
        description: Directory for the objects.
        type: path
        default: /var/lib/object_store
      object_store_access_key:
        description: Access key of the store's only identity.
        type: str
      object_store_secret_key:
        description: Secret key of that identity.
        type: str
      object_store_more_keys:
        description: Additional valid credentials, as a map from access key to secret key. For key rotation.
        type: dict
        default: {}
      object_store_volume_size_mb:
        description: Maximum size of a SeaweedFS volume file, in MiB.
        type: int
        default: 1024
      object_store_project:
        description: Source tree on the control node to build from. Defaults to the one that contains the role.
        type: path
      object_store_cache:
        description: Build cache on the control node.
        type: path

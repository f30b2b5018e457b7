argument_specs:
  main:
    short_description: Run one safekeeper on this host
    options:
      safekeeper_node_id:
        description: Unique ID of the safekeeper. Never reuse it, even after the host is removed.
        type: int
        required: true
      safekeeper_listen_address:
        description: Listen address of the WAL service and HTTP. Defaults to the mesh address, or all addresses without a mesh.
        type: str
      safekeeper_address:
        description: Address at which other services reach the safekeeper. Defaults to the mesh address, else neon_address.
        type: str
      safekeeper_pg_port:
        description: Port of the WAL service.
        type: int
        default: 5454
      safekeeper_http_port:
        description: Port of the HTTP API and metrics.
        type: int
        default: 7676
      safekeeper_data_dir:
        description: Directory for WAL. Unlike the other data directories, it is not a cache.
        type: path
      safekeeper_broker_endpoint:
        description: Comma-separated URLs of the storage brokers. Defaults to all in the inventory.
        type: str
      safekeeper_availability_zone:
        description: Availability zone. The control plane spreads a timeline's safekeepers over zones.
        type: str
        default: default
      safekeeper_remote_storage:
        description: Internal. The remote_storage table for WAL segments.
        type: dict
      safekeeper_extra_args:
        description: Additional command-line flags.
        type: list
        elements: str
        default: []
      safekeeper_keep_quorum:
        description: Refuse a restart that would break the quorum. If false, commits wait during such a restart.
        type: bool
        default: true
      safekeeper_program:
        description: Internal. Path of safekeeper.
        type: path

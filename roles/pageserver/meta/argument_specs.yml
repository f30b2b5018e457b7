argument_specs:
  main:
    short_description: Run pageservers on this host
    options:
      pageserver_node_id:
        description: Unique ID of the pageserver. Never reuse it for another host.
        type: int
        required: true
      pageserver_processes:
        description: >-
          Number of pageserver processes, up to 32. Each further one adds 1000 to the node ID and 1 to both ports, and has a
          subdirectory of the data directory.
        type: int
        default: 1
      pageserver_listen_address:
        description: Listen address of the page service and HTTP. Defaults to the mesh address, or all addresses without a mesh.
        type: str
      pageserver_address:
        description: Address at which computes reach the pageserver. Defaults to the mesh address, else neon_address.
        type: str
      pageserver_pg_port:
        description: Port of the page service.
        type: int
        default: 6400
      pageserver_http_port:
        description: Port of the HTTP API and metrics.
        type: int
        default: 9898
      pageserver_data_dir:
        description: Directory for layer files, a cache of the bucket.
        type: path
      pageserver_broker_endpoint:
        description: Comma-separated URLs of the storage brokers. Defaults to all in the inventory.
        type: str
      pageserver_availability_zone:
        description: Availability zone. The pageserver prefers safekeepers in the same zone.
        type: str
        default: default
      pageserver_pg_distrib_dir:
        description: Directory with one subdirectory per Postgres major.
        type: path
        default: /usr/lib/postgresql
      pageserver_remote_storage:
        description: Internal. The remote_storage table for layers.
        type: dict
      pageserver_control_plane_api:
        description: Comma-separated URLs of the control planes' upcall API. Defaults to all in the inventory.
        type: str
      pageserver_settings:
        description: Additional keys of pageserver.toml, such as tenant_config.
        type: dict
        default: {}
      pageserver_recovery_drill:
        description: >-
          Restore a branch from the bucket every day and compare it with the live one. Defaults to true if the group monitoring
          has a host.
        type: bool
      pageserver_program:
        description: Internal. Path of pageserver.
        type: path

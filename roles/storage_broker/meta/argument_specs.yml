argument_specs:
  main:
    short_description: Run the storage broker on this host
    options:
      storage_broker_listen_address:
        description: Listen address. Defaults to the mesh address, or all addresses without a mesh.
        type: str
      storage_broker_port:
        description: Port of gRPC, HTTP and metrics.
        type: int
        default: 50051
      storage_broker_program:
        description: Internal. Path of storage_broker.
        type: path

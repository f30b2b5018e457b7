argument_specs:
  main:
    short_description: Keep the storage services at a shutdown until the computes have stopped
    options:
      shutdown_port:
        description: Port that a compute host opens while its shutdown waits for computes. It must be the same on all hosts.
        type: int
        default: 3078

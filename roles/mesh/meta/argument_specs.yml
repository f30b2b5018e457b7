argument_specs:
  main:
    short_description: Join this machine to the WireGuard mesh on which the services listen
    description:
      - WireGuard between the addresses at which hosts reach each other otherwise. Clients' ports stay open outside.
      - Each machine makes its own private key, which never leaves it.
      - Publishes mesh_found, with the machine's public key.
    options:
      mesh_network:
        description: >-
          Unused private IPv4 network for the WireGuard mesh, the same on all hosts. Empty disables the mesh. A cluster of
          several machines must set it explicitly.
        type: str
        default: ""
      mesh_address:
        description: Address of this machine in the mesh. By default derived from the machine's name.
        type: str
      mesh_port:
        description: UDP port of WireGuard.
        type: int
        default: 51820
      mesh_mtu:
        description: MTU of the mesh. Keep it 80 bytes below the smallest path MTU between the hosts.
        type: int
        default: 1320

argument_specs:
  main:
    short_description: Run the endpoints of one compute host, each when it is needed
    options:
      compute_agent_id:
        description: Name of this host among compute hosts.
        type: str
      compute_agent_address:
        description: Address at which endpoints and the agent listen and are reached.
        type: str
      compute_agent_http_port:
        description: Port of the agent's API, for control planes.
        type: int
        default: 3079
      compute_agent_first_port:
        description: Each endpoint takes three ports from here on, for Postgres and for the two APIs of compute_ctl.
        type: int
        default: 55500
      compute_agent_max_running:
        description: Endpoints that run at once. 0 means one for each 256 MiB of memory.
        type: int
        default: 0
      compute_agent_data_dir:
        description: Where endpoints have their files, which are a cache. At most 51 characters, for the sake of Postgres's sockets.
        type: path
        default: /var/lib/neon-endpoints
      compute_agent_pg_distrib_dir:
        description: Directory with one subdirectory per Postgres major.
        type: path
        default: /usr/lib/postgresql
      compute_agent_tls_certificate:
        description: Certificate for Postgres of all endpoints, a PEM file that the user postgres can read. Without it there is no TLS.
        type: str
        default: ""
      compute_agent_tls_key:
        description: Its private key, which that user can read, too. Each endpoint gets a copy.
        type: str
        default: ""
      compute_agent_http_auth_public_key_path:
        description: Public keys of those who may give orders, a file or a directory.
        type: path
      compute_agent_program:
        description: The agent's program.
        type: path

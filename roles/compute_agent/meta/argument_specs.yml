argument_specs:
  main:
    short_description: Run the agent that starts and suspends the endpoints of a compute host
    options:
      compute_agent_id:
        description: Name under which the host registers as a compute host.
        type: str
      compute_agent_address:
        description: >-
          Address at which the agent and its endpoints listen and are reached. Defaults to the mesh address, else neon_address.
        type: str
      compute_agent_http_port:
        description: Port of the agent's HTTP API and metrics.
        type: int
        default: 3079
      compute_agent_availability_zone:
        description: Availability zone. The control plane puts an endpoint's standby in another one if it can.
        type: str
        default: default
      compute_agent_first_port:
        description: Start of the port range for endpoints. Each takes three ports, for Postgres, compute_ctl and PgBouncer.
        type: int
        default: 55500
      compute_agent_max_running:
        description: Maximum number of running endpoints. 0 means one per 256 MiB of memory.
        type: int
        default: 0
      compute_agent_compute_units:
        description: >-
          Compute units that the host guarantees to running endpoints together. 0 means one per CPU with 4 GiB of memory;
          set less on a host that runs other services.
        type: float
        default: 0
      compute_agent_warm_wake:
        description: Keep the cache of suspended endpoints on the disk, and prewarm endpoints that start without one.
        type: bool
        default: true
      compute_agent_install_pooler:
        description: Install PgBouncer, for the -pooler names. Defaults to true, except on Debian 12 and Ubuntu, whose version is too old.
        type: bool
      compute_agent_cache_limit_mb:
        description: Disk space for the cache of each endpoint, from its next start. 0 means as much as the disk can spare.
        type: int
        default: 0
      compute_agent_data_dir:
        description: >-
          Directory for the endpoints' files, which are a cache. At most 51 characters, because it holds Unix sockets.
        type: path
        default: /var/lib/neon-endpoints
      compute_agent_pg_distrib_dir:
        description: Directory with one subdirectory per Postgres major.
        type: path
        default: /usr/lib/postgresql
      compute_agent_tls_certificate:
        description: Internal. TLS certificate of all endpoints, a PEM file that the user postgres can read. Empty disables TLS.
        type: str
        default: ""
      compute_agent_tls_key:
        description: Internal. Private key of that certificate. Each endpoint gets a copy.
        type: str
        default: ""
      compute_agent_http_auth_public_key_path:
        description: Internal. File or directory with the public keys that verify tokens.
        type: path
      compute_agent_program:
        description: Internal. Path of compute_agent.
        type: path

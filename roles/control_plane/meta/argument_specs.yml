argument_specs:
  main:
    short_description: Run one control plane on this host
    description: It has no state of its own. Any number may run; what they decide is a log in the bucket.
    options:
      control_plane_password_key:
        description:
          - Seals the passwords of roles, 64 hexadecimal digits (openssl rand -hex 32). The same for all control planes, and for ever.
          - Keep a copy outside the cluster, because without it passwords must be reset.
        type: str
        required: true
      control_plane_zone:
        description: Domain of the endpoints. All names in it lead to the proxies.
        type: str
      control_plane_listen_address:
        description: Address to listen on. By default the one in the mesh, or all if there is no mesh.
        type: str
      control_plane_port:
        description: Port of all its APIs. Other hosts read it from the inventory, so set it there.
        type: int
        default: 1234
      control_plane_remote_storage:
        description: Neon's remote_storage table, where the log of decisions is. The store must know conditional writes.
        type: dict
      control_plane_proxy_port:
        description: Port of the proxies, for connection strings.
        type: int
      control_plane_max_offline_interval_s:
        description: After so many seconds of silence the tenants of a pageserver go to another one.
        type: int
        default: 10
      control_plane_projects_limit:
        description: So many projects there may be.
        type: int
        default: 10000
      control_plane_branches_limit:
        description: So many branches and snapshots a project may have.
        type: int
        default: 1000
      control_plane_max_autoscaling_limit:
        description: So many compute units an endpoint may have.
        type: float
        default: 56
      control_plane_preload_libraries:
        description: The libraries that projects may preload.
        type: list
        elements: str
        default: [auto_explain, pg_cron, pg_prewarm, pg_stat_statements]
      control_plane_allowed_extensions:
        description: The untrusted extensions that a project's owner may create. Unset, the list in docs/use/roles.md.
        type: list
        elements: str
      control_plane_program:
        description: The control plane's program.
        type: path

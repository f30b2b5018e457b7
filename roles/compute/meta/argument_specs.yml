argument_specs:
  main:
    short_description: Run one compute on this host - Postgres without durable local state
    options:
      compute_tenant_id:
        description: Tenant to serve, from neon_tenants. Setting it makes the host a static compute.
        type: str
        required: true
      compute_timeline_id:
        description: Timeline (branch) to serve.
        type: str
        required: true
      compute_name:
        description: Name of the compute.
        type: str
      compute_mode:
        description: Deprecated. Only Primary is supported.
        type: raw
      compute_pg_port:
        description: Postgres port.
        type: int
        default: 55433
      compute_http_port:
        description: External HTTP port of compute_ctl. The internal port is the next one.
        type: int
        default: 3080
      compute_listen_addresses:
        description: The Postgres setting listen_addresses.
        type: str
        default: "*"
      compute_data_dir:
        description: Directory for cached pages and temporary files. Recreated at each start.
        type: path
      compute_pageserver_connstring:
        description: Connection string of the pageserver. Defaults to the pageserver that neon_tenants assigns to the tenant.
        type: str
      compute_safekeeper_connstrings:
        description: Safekeepers of the timeline. Defaults to all in the inventory.
        type: list
        elements: str
      compute_safekeepers_generation:
        description: Generation of the safekeeper membership.
        type: int
        default: 1
      compute_roles:
        description: Roles to create. The control node turns each password into a SCRAM verifier.
        type: list
        elements: dict
        default: []
        options:
          name:
            description: Name of the role.
            type: str
            required: true
          password:
            description: Its password.
            type: str
            required: true
      compute_databases:
        description: Databases to create.
        type: list
        elements: dict
        default: []
        options:
          name:
            description: Name of the database.
            type: str
            required: true
          owner:
            description: Role that owns it.
            type: str
            required: true
      compute_settings:
        description: Settings for postgresql.conf, by name.
        type: dict
        default: {}
      compute_pg_version:
        description: Postgres major version. Defaults to the installed one.
        type: int
      compute_program:
        description: Internal. Path of compute_ctl.
        type: path

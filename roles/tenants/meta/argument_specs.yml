argument_specs:
  main:
    short_description: Create the tenants and timelines that the inventory assigns to this pageserver
    description: Runs on a pageserver. Never deletes a tenant or a timeline that the inventory no longer lists.
    options:
      tenants_list:
        description: Internal. The value of neon_tenants.
        type: list
        elements: dict
        options:
          id:
            description: Tenant ID, 32 hex digits.
            type: str
            required: true
          pageserver:
            description: Inventory name of the pageserver to attach it to.
            type: str
            required: true
          process:
            description: Internal. Which of the host's pageserver processes the control plane has put it on, from 0.
            type: int
          generation:
            description: Minimum attachment generation. A new attachment takes one above the highest in the bucket.
            type: int
            default: 1
          config:
            description: Tenant settings, by name.
            type: dict
            default: {}
          timelines:
            description: Its timelines, ancestors first.
            type: list
            elements: dict
            options:
              id:
                description: Timeline ID, 32 hex digits.
                type: str
                required: true
              pg_version:
                description: Postgres major version of a root timeline.
                type: int
              ancestor_timeline_id:
                description: Timeline to branch from.
                type: str
              ancestor_start_lsn:
                description: Branch point. Defaults to the end of the ancestor.
                type: str
      tenants_pageserver_http_port:
        description: Internal. HTTP port of the pageserver on this host.
        type: int
      tenants_safekeepers:
        description: Internal. Members of every timeline.
        type: list
        elements: dict
      tenants_safekeepers_generation:
        description: Generation of the safekeeper membership with which timelines of neon_tenants are created.
        type: int
        default: 1

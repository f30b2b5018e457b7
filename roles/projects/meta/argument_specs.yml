argument_specs:
  main: &main
    short_description: Ensure the projects, branches and endpoints that the inventory lists
    description: Runs once, on a host with a control plane. Deletes only what the inventory says is absent.
    options: &options
      projects_list:
        description: Internal. The value of neon_projects.
        type: list
        elements: dict
        options:
          name:
            description: Name of the project.
            type: str
            required: true
          state:
            description: C(absent) deletes the project with all its branches.
            type: str
            choices: [present, absent]
            default: present
          pg_version:
            description: Postgres major version of its default branch. A new project defaults to the newest on the compute hosts.
            type: int
          upgrade:
            description: Upgrade the default branch in place if its major is older than pg_version.
            type: bool
            default: false
          database:
            description: Name of its first database.
            type: str
            default: neondb
          history_retention_s:
            description: Point-in-time restore window, in seconds. 7 days for a new project.
            type: int
          allowed_ips:
            description: IP addresses and networks from which clients may connect.
            type: list
            elements: str
          branches:
            description: Its branches, parents first. The first branch of a project is called main.
            type: list
            elements: dict
            options:
              name:
                description: Name of the branch.
                type: str
                required: true
              state:
                description: C(absent) deletes the branch.
                type: str
                choices: [present, absent]
                default: present
              parent:
                description: Name of the parent branch. Defaults to the project's default branch.
                type: str
              as_of:
                description: Branch point, as an age (1h), a timestamp or an LSN. Defaults to now. Used only at creation.
                type: str
              schema_only:
                description: Create the branch with its parent's schema and no rows.
                type: bool
                default: false
              masking_rules:
                description: Create the branch with masked rows, by these rules of the API. They cannot be changed later.
                type: list
                elements: dict
              pg_version:
                description: Postgres major version. A new branch with a newer one than its parent is an upgraded copy.
                type: int
              upgrade:
                description: Upgrade the branch in place if its major is older than pg_version.
                type: bool
                default: false
              protected:
                description: Protect the branch from deletion and reset.
                type: bool
              endpoint:
                description: >-
                  Its endpoint, with the optional keys compute_units (auto fits it to the servers), min_compute_units,
                  suspend_after_s (-1 for never), standby, keep_sessions, pooler_enabled and pg_settings.
                type: dict
              replicas:
                description: Its read replicas. Each has a name, and may have the keys of endpoint except standby, and state (present or absent).
                type: list
                elements: dict
      projects_api_url:
        description: Internal. URL of the public API.
        type: str
      projects_api_key_file:
        description: File on the control plane's host for the API key that Ansible creates and uses.
        type: path
      projects_uri_file:
        description: >-
          File on the control node for the first project's connection string, password included. Defaults to
          C(~/.local/state/neon/connections/ZONE). The same name with C(.libpq) gets the string with libpq's timeouts.
        type: path
      projects_hostaddr:
        description: Proxy address to put into connection strings while the zone has no DNS record.
        type: str
        default: ""
      projects_sslrootcert:
        description: >-
          CA file for the saved connection strings, which then have C(sslmode=verify-full). With ACME it defaults to the control
          node's file of trusted CAs, and otherwise it is empty.
        type: str
      projects_verify_timeout_s:
        description: How long the first project may take to answer SQL, its first start included.
        type: int
        default: 60
  connection:
    short_description: Ask a control plane how clients connect to the first project
    options: *options
  verify:
    short_description: Prove by SQL that the first project answers through this proxy
    options: *options

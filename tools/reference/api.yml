# The source of docs/reference/openapi.yaml. tests/unit/reference compares it with the control plane.
#
# A field is `name: TYPE description`, or `name:` with the fields of an object below it. `name?` is optional.
# `a, b: TYPE` declares several fields alike.
# TYPE is a JSON type, time, a schema of this file, or a|b for one of these strings. T[] is a list, T{} a map, and T? may be null.
# PROJECT, BRANCH, ENDPOINT, SNAPSHOT, ROLE and DATABASE stand for the paths below. A route returns status 200 unless it says otherwise.
# `errors` lists the statuses beyond those that follow from a path parameter (404) or a body (400, 413, 422).

paths:
  ROLE: BRANCH/roles/{role_name}
  DATABASE: BRANCH/databases/{database_name}
  BRANCH: PROJECT/branches/{branch_id}
  ENDPOINT: PROJECT/endpoints/{endpoint_id}
  SNAPSHOT: PROJECT/snapshots/{snapshot_id}
  PROJECT: /projects/{project_id}

errors:
  400: The body is not JSON.
  401: The API key is missing, unknown or revoked.
  403: The scope of the API key does not allow this.
  404: The object or route does not exist.
  409: The name is taken, or the object's state conflicts with the request.
  412: The role's password is not known, because SQL has set it, it has expired, or the role cannot log in. Reset it.
  413: The body is too large. A proxy sends this error as plain text.
  422: The request is invalid, exceeds a limit, or Postgres has rejected it. The message has the reason.
  423: Another change is in progress. Retry.
  500: Internal error.
  501: A node runs an earlier release that lacks this feature. Run site.yml.
  502: The proxy lost the control plane during a change. Check whether the change was made before you retry.
  503: A node or the object store is unavailable, or the cluster has no capacity. Retry.

routes:
  Projects:
    GET /projects:
      summary: List projects, newest first
      query:
        search?: &search string Part of a name or ID, in any case.
        recoverable?: boolean List the deleted projects that can be recovered instead.
        cursor?: &cursor string The cursor of the previous page.
        limit?: integer Page size, from 1 to 400. Defaults to 10.
      returns:
        projects: Project[]
        pagination?: Cursor
        applications: &empty object Always empty.
        integrations: *empty
      errors: [422]
    POST /projects:
      summary: Create a project with a branch, an endpoint, a role and a database
      body: {"project?": ProjectInput}
      status: 201
      returns:
        project: Project
        branch: Branch
        endpoints: Endpoint[]
        roles: Role[]
        databases: Database[]
        connection_uris: Connection[]
        operations: Operation[]
    GET PROJECT:
      summary: Get a project
      returns: {project: Project}
    PATCH PROJECT:
      summary: Update a project
      body: {"project?": ProjectInput}
      returns:
        project: Project
        operations: Operation[]
    DELETE PROJECT:
      summary: Delete a project, which stays recoverable for a time
      returns: {project: Project}
      errors: [422]
    POST PROJECT/recover:
      summary: Recover a deleted project
      returns:
        project: Project
        branches: Branch[]
      errors: [409, 422]
    GET PROJECT/available_preload_libraries:
      summary: List the libraries that the project may preload
      returns:
        libraries: Library[]
    GET PROJECT/connection_uri:
      summary: Get a connection string, including the password
      query:
        database_name: string
        role_name: string
        branch_id?: string Defaults to the default branch.
        endpoint_id?: string Overrides branch_id.
        pooled?: boolean Use the host name with the suffix -pooler, which leads to PgBouncer.
      returns: {uri: string}
      errors: [412]
    GET PROJECT/operations:
      summary: List recent operations, newest first
      query:
        cursor?: *cursor
        limit?: integer Page size, from 1 to 1000. Defaults to 1000.
      returns:
        operations: Operation[]
        pagination?: Cursor
      errors: [422]
    GET PROJECT/operations/{operation_id}:
      summary: Get an operation
      returns: {operation: Operation}

  Branches:
    GET PROJECT/branches:
      summary: List branches
      query:
        search?: *search
        sort_by?: created_at|updated_at|name Defaults to created_at.
        sort_order?: desc|asc Defaults to desc.
        cursor?: string The value of pagination.next in the previous page.
        limit?: integer Page size, from 1 to 10000. Defaults to 10000.
      returns:
        branches: Branch[]
        annotations: Annotation{} By branch ID.
        pagination:
          sort_by: string
          sort_order: string
          next?: string Absent on the last page.
      errors: [422]
    POST PROJECT/branches:
      summary: Create a branch from the present or the past of its parent
      body: &new_branch
        branch?:
          name?: string Defaults to the ID.
          parent_id?: string Defaults to the default branch.
          parent_lsn?: &lsn string An LSN in the retained history, such as 0/1A2B3C8.
          parent_timestamp?: &moment time A time in the retained history, instead of an LSN. Without either, the latest state is used.
          protected?: boolean
          expires_at?: time When to delete the branch. Not for a protected branch.
          init_source?: parent-data|schema-only With schema-only, a root branch with the parent's schema and no rows.
          archived?: boolean Must be false.
        endpoints?: EndpointInput[] At most one.
        annotation_value?: string{}
      status: 201
      returns: &created_branch
        branch: Branch
        endpoints: Endpoint[]
        roles: Role[]
        databases: Database[]
        connection_uris?: Connection[] With an endpoint, one for each database whose owner's password the key may see.
        operations: Operation[]
      errors: [409, 423, 501]
    POST PROJECT/branch_anonymized:
      summary: Create a root branch with the parent's schema and masked rows
      body:
        branch_create?: *new_branch
        masking_rules?: MaskingRule[] They must cover every column.
        start_anonymization?: boolean Must be true, the default.
        annotation_value?: string{}
      status: 201
      returns: *created_branch
      errors: [409, 423, 501]
    GET BRANCH/anonymized_status:
      summary: Get the progress of a masked branch, or why its copy has failed
      returns:
        project_id, branch_id: string
        state: anonymizing|anonymized|error
        created_at, updated_at: time
        status_message?: string The reason of an error.
        failed_at?: time
    GET BRANCH/masking_rules:
      summary: Get the rules that a masked branch was made with
      returns:
        masking_rules: MaskingRule[]
    GET PROJECT/branches/count:
      summary: Count branches
      query:
        search?: string Part of a name, in any case.
      returns: {count: integer}
    GET BRANCH:
      summary: Get a branch
      returns: {branch: Branch, annotation: Annotation}
    PATCH BRANCH:
      summary: Rename or protect a branch, or set its expiry
      body:
        branch:
          name?: string
          protected?: boolean
          expires_at?: time? Null removes the expiry. A default, protected or parent branch cannot get one.
      returns: BranchResult
      errors: [409]
    DELETE BRANCH:
      summary: Delete a branch and its endpoint
      returns: BranchResult
      also: {204: The branch does not exist.}
      errors: [422]
    POST BRANCH/set_as_default:
      summary: Make a branch the default branch
      returns: BranchResult
      errors: [422]
    POST BRANCH/set_as_primary:
      summary: Former name of set_as_default
      returns: BranchResult
      errors: [422]
    POST BRANCH/restore:
      summary: Point-in-time restore, or reset from another branch
      body:
        source_branch_id: string The branch itself, or another one.
        source_lsn?: *lsn
        source_timestamp?: *moment
        preserve_under_name?: >-
          string Keep the present state as a branch with this name. Required if the branch is its own source, is protected, or has
          children.
      returns: BranchResult
      errors: [409, 423]
    POST BRANCH/upgrade:
      summary: Upgrade to a newer Postgres major, as a new branch or in place
      body:
        pg_version: integer The new major.
        finalize?: boolean Upgrade the branch itself. Otherwise the result is a new branch with an endpoint.
        name?: string Of the new branch, without finalize. Defaults to NAME_pgMAJOR, numbered if taken.
        preserve_under_name?: string Of the branch that keeps the old data, with finalize. Defaults to NAME_pgMAJOR, numbered if taken.
      returns:
        branch?: Branch Absent while the operation is running.
        endpoints?: Endpoint[]
        operations: Operation[]
      errors: [409, 423]
    GET BRANCH/collations:
      summary: List the indexes that another collation version has built
      returns: &collations
        mismatches: CollationMismatch[]
        unchecked: string{} Why a database could not be checked, by its name.
      errors: [422, 423]
    POST BRANCH/collations/refresh:
      summary: Record the host's collation versions, after a rebuild
      body: {database: string}
      returns: *collations
      errors: [423]
    GET BRANCH/schema:
      summary: Dump the schema of a database
      query:
        db_name: string
        lsn?: *lsn
        timestamp?: *moment
        format?: string Must be sql.
      returns: {sql: string}
      errors: [422, 423]
    GET BRANCH/compare_schema:
      summary: Compare the schemas of a database on two branches
      query:
        db_name: string
        lsn?: *lsn
        timestamp?: *moment
        base_branch_id?: string Defaults to the parent.
        base_lsn?: *lsn
        base_timestamp?: *moment
      returns:
        diff: string Unified diff from the base branch to this one.
      errors: [422, 423]

  Snapshots:
    GET PROJECT/snapshots:
      summary: List snapshots, newest first
      returns:
        snapshots: Snapshot[]
    POST BRANCH/snapshot:
      summary: Create a snapshot of a branch
      query:
        name?: string Defaults to the branch's name and the time.
        lsn?: *lsn
        timestamp?: *moment
        expires_at?: time When to delete the snapshot.
      returns: SnapshotResult
      errors: [422, 423]
    GET BRANCH/backup_schedule:
      summary: Get the schedule of a branch's snapshots
      returns: &schedule
        schedule: ScheduleItem[] Empty for no scheduled snapshots.
    PUT BRANCH/backup_schedule:
      summary: Replace the schedule of a branch's snapshots
      body: *schedule
      returns: *schedule
    PATCH SNAPSHOT:
      summary: Rename a snapshot, or set its expiry
      body:
        snapshot:
          name?: string
          expires_at?: time? Null removes the expiry.
      returns: SnapshotResult
    DELETE SNAPSHOT:
      summary: Delete a snapshot
      status: 202
      returns: Operations
    POST SNAPSHOT/restore:
      summary: Restore a snapshot to a new branch
      query:
        name?: string Used if the body has no name.
      body:
        name?: string Name of the new branch. Defaults to its ID.
        target_branch_id?: string The branch that finalizing replaces. Defaults to the snapshot's source.
        finalize_restore?: boolean Replace the target at once.
      returns:
        branch: Branch
        endpoints: Endpoint[]
        operations: Operation[]
      errors: [409, 423]
    POST BRANCH/finalize_restore:
      summary: Give a restored branch the name and endpoint of its target
      body:
        name?: string New name of the replaced branch.
      returns: Operations
      errors: [409, 423]

  Endpoints:
    GET PROJECT/endpoints:
      summary: List the endpoints of a project
      returns: &endpoints
        endpoints: Endpoint[]
    GET BRANCH/endpoints:
      summary: List the endpoints of a branch
      returns: *endpoints
    POST PROJECT/endpoints:
      summary: Create an endpoint for a branch that has none
      body: {endpoint: EndpointInput}
      status: 201
      returns: EndpointResult
      errors: [409, 423, 501]
    GET ENDPOINT:
      summary: Get an endpoint
      returns: {endpoint: Endpoint}
    PATCH ENDPOINT:
      summary: Update an endpoint, and restart it if a setting requires that
      body: {endpoint: EndpointInput}
      returns: EndpointResult
      errors: [409, 423, 501]
    DELETE ENDPOINT:
      summary: Delete an endpoint; the branch keeps its data
      returns: EndpointResult
      errors: [422]
    GET ENDPOINT/logs:
      summary: Read the Postgres log, from its end; not with a read-only key
      query:
        cursor?: *cursor
        limit?: integer Page size, from 1 to 1000. Defaults to 200.
      returns:
        lines: string[] Oldest first.
        pagination:
          cursor?: string Pass it to get older lines. Absent at the beginning of the log.
      errors: [422]
    GET ENDPOINT/metrics:
      summary: Get the CPU, memory, connections, cache hit ratio and lag of the last hour
      returns:
        interval_seconds: integer
        samples: Sample[] Oldest first. There are none for suspended time.
    POST ENDPOINT/start:
      summary: Start an endpoint
      returns: EndpointResult
      errors: [422, 423]
    POST ENDPOINT/suspend:
      summary: Suspend an endpoint until the next connection
      returns: EndpointResult
    POST ENDPOINT/restart:
      summary: Restart an endpoint
      returns: EndpointResult
      errors: [422, 423]

  Roles:
    GET BRANCH/roles:
      summary: List roles
      returns:
        roles: Role[]
    POST BRANCH/roles:
      summary: Create a role with a random password
      body:
        role:
          name: string
          no_login?: boolean Create a role that cannot log in and has no password.
          superuser?: boolean Create a superuser, which can run programs on the compute host. Not with a project-scoped key.
      status: 201
      returns: RoleResult
      errors: [409, 423]
    GET ROLE:
      summary: Get a role
      returns: {role: Role}
    DELETE ROLE:
      summary: Delete a role that owns no database, and end its sessions
      returns: RoleResult
      errors: [422, 423]
    GET ROLE/reveal_password:
      summary: Get a role's password
      returns: {password: string}
      errors: [412]
    POST ROLE/reveal_password:
      summary: Get a role's password, for clients that send POST
      returns: {password: string}
      errors: [412]
    POST ROLE/reset_password:
      summary: Replace a role's password with a random one
      returns: RoleResult
      errors: [422, 423]

  Databases:
    GET BRANCH/databases:
      summary: List databases
      returns:
        databases: Database[]
    POST BRANCH/databases:
      summary: Create a database
      body:
        database: {name: string, owner_name: string}
      status: 201
      returns: DatabaseResult
      errors: [409, 423]
    GET DATABASE:
      summary: Get a database
      returns: {database: Database}
    PATCH DATABASE:
      summary: Rename a database, or change its owner
      body:
        database:
          name?: string
          owner_name?: string
      returns: DatabaseResult
      errors: [409, 423]
    DELETE DATABASE:
      summary: Delete a database, and end its sessions
      returns: DatabaseResult
      errors: [422, 423]

  Cluster:
    GET /cluster:
      summary: Get the nodes and the last recovery drill; not with a project-scoped key
      returns:
        nodes: Node[]
        recovery_drill: RecoveryDrill? Null when no reachable pageserver has run one.
    POST /cluster/nodes/{kind}/{node_id}/drain:
      summary: Move all work off a node, in the background
      returns: &scheduled
        kind: pageserver|safekeeper|compute_host
        id: string
        scheduling: active|pause|draining
      errors: [409]
    POST /cluster/nodes/{kind}/{node_id}/activate:
      summary: Put a node back into service
      returns: *scheduled

  API keys:
    GET /api_keys:
      summary: List API keys, without their secrets
      returns: ApiKey[]
    POST /api_keys:
      summary: Create an API key
      body:
        key_name: string
        project_id?: string Limit the key to this project.
        read_only?: boolean Limit the key to reading, without passwords.
      returns:
        <<: &key
          id: integer
          name: string
          created_at: time
          project_id: string?
          read_only: boolean
          last_used_at: time? Always null.
          last_used_from_addr: string Always empty.
        key: string The secret. Only this response contains it.
        created_by: &placeholder string A placeholder.
      errors: [404]
    DELETE /api_keys/{key_id}:
      summary: Revoke an API key
      returns:
        <<: *key
        created_by: &creator object A placeholder.
        revoked: boolean
    GET /audit:
      summary: List which key did what, newest first
      query:
        project_id?: string Only the events of this project.
        cursor?: *cursor
        limit?: integer Page size, from 1 to 200. Defaults to 50.
      returns:
        events: AuditEvent[]
        pagination?: Cursor
      errors: [422]

  Sessions:
    POST /session:
      summary: Exchange an API key for a session cookie
      returns:
        <<: &session
          key_id: integer
          key_name: string
          project_id: string?
          read_only: boolean
          pg_versions: integer[] The Postgres majors of the compute hosts.
          now_ms: integer The control plane's clock, in milliseconds since 1970.
        csrf_token: string Send it in the header X-CSRF-Token with the cookie.
    GET /session:
      summary: Get the caller's key and scope
      returns: *session
    DELETE /session:
      summary: Log out
      returns: *empty

  Compatibility:
    GET /users/me:
      summary: Get the cluster's limits, with a placeholder user
      returns:
        projects_limit: integer
        branches_limit: integer Per project, including snapshots.
        max_autoscaling_limit: number Compute units per endpoint.
        active_seconds_limit: integer Not enforced.
        id, login, name, last_name, email, image, plan: *placeholder
        auth_accounts: &none object[] Always empty.
        billing_account: *creator
    GET /auth:
      summary: Check an API key
      returns:
        account_id, auth_method: *placeholder
    GET /regions:
      summary: List the one region
      returns:
        regions: Region[]
    GET /users/me/organizations:
      summary: List organizations (always empty)
      returns: {organizations: *none}
    GET /projects/shared:
      summary: List shared projects (always empty)
      returns: {projects: *none}
    GET BRANCH/buckets:
      summary: List buckets (always empty)
      returns: {buckets: *none}
    GET BRANCH/functions:
      summary: List functions (always empty)
      returns: {functions: *none}
    GET BRANCH/credentials:
      summary: List credentials (always empty)
      returns: {credentials: *none}

schemas:
  ProjectInput:
    name?: string Defaults to the ID.
    pg_version?: integer Postgres major version. Defaults to the newest on the compute hosts, and cannot be changed.
    history_retention_seconds?: integer The point-in-time restore window.
    default_endpoint_settings?: EndpointDefaults For new endpoints only. Replaced as a whole.
    autoscaling_limit_min_cu?, autoscaling_limit_max_cu?: number Former place of this field of default_endpoint_settings.
    settings?: ProjectSettings
    store_passwords?: boolean Must be true.
    branch?:
      name?: string Defaults to main. The object branch is accepted at creation only.
      database_name?: string Defaults to neondb.
      role_name?: string Defaults to the database's name with the suffix _owner.
      annotations?: string{}
  ProjectSettings:
    allowed_ips?:
      ips: string[] Addresses, networks and ranges (FIRST-LAST) from which clients may connect. Empty allows all.
      protected_branches_only?: boolean Must be false.
    enable_logical_replication?: boolean Sets wal_level to logical. It cannot be turned off again.
    preload_libraries?: Preload
  Preload:
    use_defaults?: boolean Also preload the default libraries. Defaults to true.
    enabled_libraries?: string[]
  EndpointDefaults: &defaults
    autoscaling_limit_max_cu?: &units number CPU and memory limit, in compute units. Defaults to 1.
    autoscaling_limit_min_cu?: &minimum number Guaranteed CPU and memory, in compute units. Nothing is reserved until set; 0 removes it.
    suspend_timeout_seconds?: &idle integer Idle time before scale to zero. 0 means the default, and -1 never.
    settings?: EndpointSettings
    pg_settings?: object Used if settings has no pg_settings.
    pgbouncer_settings?: &unsupported object Must be empty.
  EndpointSettings:
    pg_settings?: object Postgres settings by name. Replaced as a whole.
    preload_libraries?: Preload Used instead of the project's.
    pgbouncer_settings?: *unsupported
  EndpointInput:
    branch_id?: string Defaults to the default branch. In an update, moves the endpoint. Ignored when creating a branch.
    name?: string
    type?: string read_write, the default, or read_only for a read replica. It cannot be changed.
    disabled?: boolean Stop the endpoint and refuse connections.
    standby?: boolean Keep a standby on another compute host while the endpoint runs. Neon has no such field.
    pooler_enabled?: boolean Whether the -pooler name leads to PgBouncer. True for a new endpoint.
    pooler_mode?: string Must be transaction.
    <<: *defaults

  Project:
    id, name: string
    pg_version, history_retention_seconds: integer
    proxy_host: &zone string The DNS zone of the endpoints.
    settings: ProjectSettings
    default_endpoint_settings: EndpointDefaults
    created_at, updated_at: time
    deleted_at?, recoverable_until?: time Only for a deleted project.
    store_passwords: boolean Always true.
    platform_id, region_id, provisioner, creation_source, owner_id: *placeholder
    consumption_period_start, consumption_period_end: time The counters run from the project's creation until now.
    <<: &counters
      active_time_seconds: integer How long endpoints have run.
      compute_time_seconds: integer The active time, multiplied by autoscaling_limit_max_cu.
      cpu_used_sec: integer The CPU time of endpoints.
      written_data_bytes: integer WAL written.
      data_transfer_bytes: integer What Postgres has sent to clients.
    active_time: integer The same as active_time_seconds.
    data_storage_bytes_hour: integer The stored size, integrated over time.
    logical_size?: integer The sum over its branches, in bytes.
    stored_size?: integer Bytes of all its layer files.
    synthetic_storage_size?: integer An estimate in bytes, of the data once and the retained WAL.
    branch_logical_size_limit, branch_logical_size_limit_bytes: integer Not enforced; always 0.
  Branch:
    id, project_id, name: string
    current_state: init|ready
    pg_version: integer Its Postgres major.
    default, protected: boolean
    primary: boolean Former name of default.
    parent_id?, parent_lsn?: string
    parent_timestamp?, expires_at?, last_reset_at?: time
    origin_id?: string The branch in whose history its data begin. After a restore, that may not be its parent.
    origin_timestamp: time The time of that point. For an LSN or a snapshot, when the copy was made.
    created_at, updated_at, state_changed_at: time
    <<: *counters
    logical_size?: integer Bytes of the tables and indexes of all databases. Absent until it is measured.
    stored_size?: integer Bytes of its own layer files.
    init_source: parent-data|schema-only The latter for schema-only and masked branches, and for their descendants.
    masked?: boolean True for a masked branch and its descendants.
    creation_source: *placeholder
  MaskingRule:
    database_name, schema_name, table_name, column_name: string With keep, * matches any name.
    masking_function?: string An SQL expression over the original row. A rule has this, masking_value or keep.
    masking_value?: string A constant.
    keep?: boolean Copy the original value.
  Annotation:
    object: {type: string, id: string}
    value: string{}
  CollationMismatch:
    database: string
    collation: string Quoted for SQL, or default for that of the database.
    stored_version: string
    host_version: string?
    index_count: integer
    indexes: string[] Quoted for SQL. A response names at most 10,000.
  Snapshot:
    id, name: string
    source_branch_id?, lsn?: string
    timestamp?, expires_at?: time
    created_at: time
    manual: boolean False if a schedule has taken it.
  ScheduleItem:
    frequency: string hourly, daily, weekly, monthly or yearly.
    hour?: integer From 0, the default, to 23, in UTC.
    day?: integer Of the week, from 1 (Monday) to 7, or of the month, from 1 to 31. Defaults to 1.
    month?: integer From 1, the default, to 12.
    retention_seconds?: integer Defaults to 35 days.
  Node:
    <<: *scheduled
    host, zone: string
    reachable: boolean
    assigned: integer Its tenants, timelines or endpoints.
    lag_bytes: integer? Committed WAL that it lacks. Each figure is null when it is unknown or does not apply.
    backlog_bytes: integer? WAL that it has not stored in the bucket yet.
    disk_free_bytes, disk_total_bytes: integer?
  RecoveryDrill:
    finished_at: time
    passed: boolean
    summary: string
  Endpoint:
    id, project_id, branch_id: string
    name?: string
    host: string The host name that clients connect to.
    proxy_host: *zone
    type: string read_write or read_only.
    current_state: active|idle It is idle from the moment when a suspension begins.
    disabled: boolean
    autoscaling_limit_max_cu: *units
    autoscaling_limit_min_cu: *minimum
    has_minimum: boolean Whether a client has set a minimum. Neon has no such field.
    suspend_timeout_seconds: *idle
    settings: EndpointSettings
    created_at, updated_at: time
    started_at?, last_active?: time
    standby, pooler_enabled: boolean
    standby_state?: string With standby, active, idle, or unplaced when there is no other compute host.
    host_unreachable?: boolean Its compute agent does not answer, so it may run although current_state is idle.
    pooler_notice?: string Why the -pooler name connects directly although the pooler is enabled.
    passwordless_access: boolean A placeholder.
    region_id, provisioner, creation_source: *placeholder
    pooler_mode: string Always transaction.
  Sample:
    time: time The end of the interval.
    cpu_cores: number? The average in the interval. Each figure is null when it is unknown.
    memory_bytes, connections: integer?
    cache_hit_ratio: number? The share of block accesses that shared buffers served, from 0 to 1.
    lag_bytes: integer? WAL that the pageserver has not received, or that a replica has not replayed.
  Role:
    branch_id, name: string
    password?: string Only when it is new.
    authentication_method: password|no_login
    protected: boolean
    created_at, updated_at: time
  Database:
    id: integer
    branch_id, name, owner_name: string
    created_at, updated_at: time
  Operation:
    id, project_id: string
    branch_id?, endpoint_id?: string
    action: string Such as create_branch, start_compute or apply_config.
    status: running|finished|failed
    error?: string Why it failed.
    failures_count: integer Not measured; always 0.
    total_duration_ms: integer
    created_at, updated_at: time
  Connection:
    connection_uri: string
    connection_parameters:
      host, pooler_host, database, role, password: string
  Library:
    library_name, description, version: string
    is_default, is_experimental: boolean
  ApiKey:
    <<: *key
    created_by: *creator
  AuditEvent:
    id, key_name, method, path: string
    time: time
    key_id: integer
    via: api|console
    project_id: string?
    subject: string The name that the object had then.
    fields: string[] The fields that the request set, with the values of booleans.
    status: integer? Null while the request runs, and when the control plane failed before it answered.
  Region:
    region_id, name, geo_lat, geo_long: *placeholder
    default: boolean
  Cursor:
    cursor: string Pass it to get the next page. The page after the last one is empty.
  Error:
    message: string
    code: string PROJECTS_LIMIT_EXCEEDED, BRANCHES_LIMIT_EXCEEDED, BRANCH_ALREADY_EXISTS, or empty.
    request_id: string The request's X-Request-ID header, or a random ID.

  Operations: &operations
    operations: Operation[]
  BranchResult: {branch: Branch, <<: *operations}
  SnapshotResult: {snapshot: Snapshot, <<: *operations}
  EndpointResult: {endpoint: Endpoint, <<: *operations}
  RoleResult: {role: Role, <<: *operations}
  DatabaseResult: {database: Database, <<: *operations}

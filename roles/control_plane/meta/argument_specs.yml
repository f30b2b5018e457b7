argument_specs:
  main:
    short_description: Run one control plane on this host
    description: Any number may run. The cluster's state is a log in the bucket, of which each keeps a copy for repairs.
    options:
      control_plane_password_key:
        description: >-
          Key that encrypts role passwords at rest, 64 hex digits. Never change it, and back it up outside the cluster; without
          it, passwords must be reset.
        type: str
        required: true
      control_plane_zone:
        description: Internal. DNS domain of the endpoints, from neon_zone.
        type: str
      control_plane_listen_address:
        description: Listen address. Defaults to the mesh address, or all addresses without a mesh.
        type: str
      control_plane_port:
        description: Port of all HTTP APIs and metrics.
        type: int
        default: 1234
      control_plane_remote_storage:
        description: Internal. The remote_storage table of the control log. The store must support conditional writes.
        type: dict
      control_plane_proxy_port:
        description: Port in connection strings. Defaults to proxy_pg_port of the first proxy.
        type: int
      control_plane_max_offline_interval_s:
        description: >-
          Seconds without a response after which a pageserver or compute host fails over. By default 1 to 10, depending on the
          failure.
        type: float
      control_plane_secondaries:
        description: Keep copies of the hot layers of running projects on a second pageserver, for a faster failover.
        type: bool
        default: true
      control_plane_projects_limit:
        description: Maximum number of projects.
        type: int
        default: 10000
      control_plane_branches_limit:
        description: Maximum number of branches and snapshots per project.
        type: int
        default: 1000
      control_plane_max_autoscaling_limit:
        description: Maximum compute units per endpoint. The API accepts no more than 56.
        type: float
        default: 56
      control_plane_preload_libraries:
        description: Libraries that projects may preload. Install their packages on the compute hosts.
        type: list
        elements: str
        default: [auto_explain, pg_cron, pg_prewarm, pg_stat_statements]
      control_plane_allowed_extensions:
        description: >-
          Untrusted extensions that project owners may create. Replaces the default of the setting neon.allowed_extensions.
        type: list
        elements: str
      control_plane_oidc_issuer:
        description: Issuer URL of the OIDC provider that users sign in with. Without one there are only API keys.
        type: str
      control_plane_oidc_client_id:
        description: Client ID of this cluster at the provider.
        type: str
        default: neon
      control_plane_oidc_client_secret:
        description: Client secret; keep it in the vault. Empty for a public client.
        type: str
        default: ""
      control_plane_oidc_scopes:
        description: Scopes to request. Some providers send groups only with the scope groups.
        type: list
        elements: str
        default: [openid, profile, email]
      control_plane_oidc_groups_claim:
        description: Claim that lists a user's groups. Dots lead into objects, as in realm_access.roles.
        type: str
        default: groups
      control_plane_oidc_admin_groups:
        description: Groups whose members administer the cluster.
        type: list
        elements: str
        default: []
      control_plane_oidc_allowed_groups:
        description: Groups whose members may sign in. With no allowed group or domain, every account of the provider may.
        type: list
        elements: str
        default: []
      control_plane_oidc_allowed_domains:
        description: Domains whose verified email addresses may sign in.
        type: list
        elements: str
        default: []
      control_plane_oidc_ca_certificate:
        description: PEM text of the CA of the provider's certificate. Empty for the system's CAs.
        type: str
        default: ""
      control_plane_console_url:
        description: URL at which browsers reach the console, for redirects after sign-in. Defaults to console.ZONE at the proxies.
        type: str
      control_plane_program:
        description: Internal. Path of control_plane.
        type: path

argument_specs:
  main:
    short_description: What the inventory says about the whole cluster, for the other roles
    options:
      cluster_user:
        description: System user that runs the storage services.
        type: str
        default: neon
      cluster_config_dir:
        description: Directory for the configuration of all services.
        type: path
        default: /etc/neon
      cluster_tokens:
        description: Require token authentication between services; without it, any client of a port has full access.
        type: bool
        default: true
      cluster_token_secret:
        description: >-
          Secret from which token keys are derived, 64 hex digits. Defaults to control_plane_password_key; required in a new
          cluster without a control plane.
        type: str
      cluster_token_epoch:
        description: Increment to rotate keys and tokens. Those of the previous epoch stay valid until the next increment.
        type: int
        default: 1
      cluster_epoch:
        description: >-
          Fencing number for disaster recovery. Increment it when playbooks/recover.yml asks; services of an older epoch then
          stop.
        type: int
        default: 1
      cluster_min_free_mib:
        description: Free disk space, in MiB, below which site.yml changes nothing.
        type: int
        default: 1024
      cluster_require_encrypted_disks:
        description: Refuse hosts whose data directories, configuration or swap are not on dm-crypt (LUKS).
        type: bool
        default: false
      cluster_allow_ubuntu:
        description: Accept hosts with Ubuntu 24.04, on which this project was not tested.
        type: bool
        default: false
      cluster_secrets_dir:
        description: >-
          Directory on the control node for the private CA and generated secrets. Defaults to C(.neon-secrets) beside the
          inventory.
        type: path
      cluster_generated_secrets:
        description: >-
          Files in cluster_secrets_dir that site.yml fills with 64 random hex digits, for a new cluster only. Read them with the
          C(file) lookup.
        type: list
        elements: str
        default: []
      cluster_lock:
        description: Refuse to run a playbook that changes the cluster while another one is running.
        type: bool
        default: true
      cluster_tolerated_outages:
        description: >-
          Outside services whose failure site.yml only warns of, among C(backups), C(mirror), C(alertmanager) and C(identity_provider).
          Pass it with -e for a repair during their outage.
        type: list
        elements: str
        default: []
  lock:
    short_description: Lock the cluster against other runs until this one ends
    options: {}
  preflight:
    short_description: Find everything that is wrong with the inventory and the hosts, before the first change
    options: {}
  validate:
    short_description: Validate the inventory before any host is touched
    options: {}
  inventory:
    short_description: What several roles read from the inventory. No tasks have this name; preflight checks the values
    options:
      neon_zone:
        description: >-
          DNS domain of all endpoints, such as db.example.org. Point the DNS record C(*.ZONE) at the proxies. Required with a
          control plane.
        type: str
      neon_projects:
        description: Projects, branches and endpoints to create or update. Objects that are not listed stay unchanged.
        type: list
        elements: dict
      neon_extensions:
        description: >-
          Supported extensions, such as C(timescaledb), to install, to allow for project owners, and to preload where they need that.
          Set it for all hosts.
        type: list
        elements: str
      neon_tenants:
        description: Tenants and timelines for static computes, which need no control plane.
        type: list
        elements: dict
      neon_address:
        description: IP address or DNS name at which clients and other hosts reach this host. Defaults to ansible_host.
        type: str
      neon_machine:
        description: Inventory hosts with the same value are instances on one machine.
        type: str
      neon_allow_few_safekeepers:
        description: Accept fewer than three safekeepers. Only for a cluster whose data may be lost.
        type: bool
        default: false
      neon_foreign_names:
        description: Your own variables and groups that the check for misspelled names should accept.
        type: list
        elements: str

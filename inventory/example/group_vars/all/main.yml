# --- Object storage -----------------------------------------------------------------------------------------------------------
remote_storage_bucket: my-neon-bucket
remote_storage_region: eu-central-1
# URL of your S3 service. Empty: the provider's own endpoint for the region.
remote_storage_endpoint: ""
# The secrets are in vault.yml, beside this file.
remote_storage_access_key: "{{ vault_s3_access_key }}"
remote_storage_secret_key: "{{ vault_s3_secret_key }}"

# --- Where clients connect -----------------------------------------------------------------------------------------------------
# Each endpoint has a name in this domain. Point the wildcard DNS record *.db.example.org at the hosts of group proxies.
neon_zone: db.example.org
# A certificate for *.db.example.org with its chain, and its key: files on the machine where you run Ansible.
# endpoint_certificate_file: /etc/letsencrypt/live/db.example.org/fullchain.pem
# endpoint_certificate_key_file: /etc/letsencrypt/live/db.example.org/privkey.pem
# Or your own CA, which signs one for each host. Without either, a private CA does; clients that verify the server then need
# .neon-secrets/certificates/db.example.org/ca-private.pem, which the first run writes into this inventory.
# endpoint_certificate_authority_file: /etc/ssl/our-authority.pem
# endpoint_certificate_authority_key_file: /etc/ssl/private/our-authority.key
# Or a certificate from Let's Encrypt, which the cluster orders and renews: see docs/operate/acme.md.
# endpoint_certificate_acme_provider: desec
# endpoint_certificate_acme_email: ops@example.org
# endpoint_certificate_acme_environment: {DESEC_TOKEN: "{{ vault_dns_token }}"}
# Encrypts role passwords at rest: openssl rand -hex 32. Never change it, and keep a copy outside the cluster. The keys that sign
# the services' authentication tokens are derived from it, too.
control_plane_password_key: "{{ vault_password_key }}"

# --- Postgres ------------------------------------------------------------------------------------------------------------------
# Debian 13 ships Postgres 17. Other majors come from PGDG's apt repository (docs/operate/postgres-versions.md).
# postgres_versions: [17, 18]
# postgres_repository_url: https://apt.postgresql.org/pub/repos/apt
# neon_extensions: [vector]
# postgres_locales: [en_US.UTF-8]

# --- Projects and their branches -----------------------------------------------------------------------------------------------
# site.yml creates or updates what is listed here, and leaves the rest alone. To delete something, add state: absent.
neon_projects:
  - name: shop # with a branch main, a database neondb, and a role neondb_owner
    branches:
      - name: main
        endpoint:
          compute_units: 2 # at most; a unit is one CPU and 4 GiB of memory
          suspend_after_s: 300 # idle time before scale to zero; -1: never
      # A copy-on-write branch of main as of an hour ago. It is created once, and is independent from then on.
      # - name: dev
      #   parent: main
      #   as_of: 1h # or a time, 2026-12-17T15:00:00Z, or an LSN; without it: now
      #   endpoint: {}

# --- Static computes -----------------------------------------------------------------------------------------------------------
# Tenants and branches (timelines) for hosts with compute_tenant_id. Ids are 32 hexadecimal digits: openssl rand -hex 16
# neon_tenants:
#   - id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
#     # Which pageserver has it. To move it in a cluster without a control plane, name another and raise the generation by one.
#     pageserver: pages-1
#     generation: 1
#     timelines:
#       - id: "de200bd42b49cc1814412c7e592dd6e9"
#         # The major that the Debian release of the computes ships: 15 on Debian 12, 17 on Debian 13.
#         pg_version: 17
#       # A copy-on-write branch of its ancestor.
#       - id: "5e7f3c1d2b4a49608172635445362718"
#         ancestor_timeline_id: "de200bd42b49cc1814412c7e592dd6e9"
#         ancestor_start_lsn: 0/2A00028 # without it: where the ancestor is now
# compute_roles:
#   - name: app
#     password: "{{ vault_app_password }}"
# compute_databases:
#   - name: app
#     owner: app

# --- Authentication between services --------------------------------------------------------------------------------------------
# Services require a token. If false, any client that reaches a port can read and change all data.
cluster_tokens: true
# Key rotation: raise it by one. To revoke a leaked token, rotate twice (docs/operate/tokens.md).
cluster_token_epoch: 1

# --- Network --------------------------------------------------------------------------------------------------------------------
# Where hosts reach each other: an IP address or a DNS name. By default what Ansible connects to (ansible_host), so set it per host in
# hosts.yml when that is an outside address or an alias of ssh:
#   storage-1: {ansible_host: storage-1.example.org, neon_address: 192.0.2.11}
#
# The mesh encrypts traffic between hosts (WireGuard, UDP port 51820). Services listen only there, except on the client ports.
# Choose a private network that none of the hosts uses (docs/operate/mesh.md).
mesh_network: 10.213.0.0/16

# The firewall opens each port of the cluster to exactly those groups that use it. Other services of the hosts stay as they are, unless
# firewall_other_ports is closed: then only ssh and ICMP remain.
firewall_enabled: true
# The networks from which clients may connect to proxies and static computes.
firewall_client_networks:
  - 192.0.2.0/24
# Rules of your own, in nftables syntax, for other services on these hosts:
# firewall_extra_rules:
#   - tcp dport 9100 ip saddr 192.0.2.50 accept

# Three servers, of which any one may fail. playbooks/init.yml writes this file, and the secrets into group_vars/all/vault.yml.
servers:
  hosts: # the numbers are identities: never give one to another server
    "db-1.example.org": {safekeeper_node_id: 1, pageserver_node_id: 1}
    "db-2.example.org": {safekeeper_node_id: 2, pageserver_node_id: 2}
    "db-3.example.org": {safekeeper_node_id: 3, pageserver_node_id: 3}
all: # also for hosts that you add later, such as a mirror
  vars:
    ansible_user: "root" # root, or a user with sudo
    mesh_network: 10.213.0.0/16 # any private network that the servers do not use
    firewall_client_networks: ["198.51.100.0/24"] # only these reach ports 5432 and 443
    neon_zone: "db.example.org" # point the DNS name *.ZONE at all three servers
    postgres_versions: [18] # new projects get the newest of these majors
    postgres_repository_url: https://apt.postgresql.org/pub/repos/apt # PGDG, whose key comes with Debian's postgresql-common
    remote_storage_endpoint: "" # empty for AWS
    remote_storage_region: "eu-central-1"
    remote_storage_bucket: "my-neon-bucket"
    neon_projects: [{name: first, branches: [{name: main, endpoint: {compute_units: auto}}]}]
storage_broker: {children: {servers: {}}}
safekeepers: {children: {servers: {}}}
pageservers: {children: {servers: {}}}
computes: {children: {servers: {}}}
control_plane: {children: {servers: {}}}
proxies: {children: {servers: {}}}

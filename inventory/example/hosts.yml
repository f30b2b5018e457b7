# A cluster on your own servers: Debian 13 (or 12), reached by ssh as root or as a user with sudo.
# Copy this directory, put your hosts in, and run: ansible-playbook site.yml -i inventory/mine
#
# A host may be in several groups. Adding a host to a group and running site.yml again is how the cluster grows.

all:
  vars:
    ansible_user: root # or a user with sudo: then also ansible_become_password or passwordless sudo

# Keeps no state. With two or more, one may fail.
storage_broker:
  hosts:
    storage-1: {}

# Three or more. Each branch uses three and commits on two of them, so put them in different racks or zones.
safekeepers:
  hosts:
    storage-1:
      # An identity: never give a number to another host, even after the first is gone.
      safekeeper_node_id: 1
      safekeeper_availability_zone: zone-a
    storage-2:
      safekeeper_node_id: 2
      safekeeper_availability_zone: zone-b
    storage-3:
      safekeeper_node_id: 3
      safekeeper_availability_zone: zone-c

# Two or more for failover. Local disks are a cache of the bucket: speed matters more than durability.
pageservers:
  hosts:
    pages-1:
      pageserver_node_id: 1
      pageserver_availability_zone: zone-a

# Where Postgres runs: endpoints, which are suspended when idle and start when a client connects. Two or more for failover.
computes:
  hosts:
    compute-1: {}
    # A static compute: it is never suspended, needs no control plane, and has no failover. It serves one branch
    # (timeline) of one tenant; group_vars/all/main.yml lists them.
    # compute-2:
    #   compute_tenant_id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
    #   compute_timeline_id: "de200bd42b49cc1814412c7e592dd6e9"
    #   compute_settings:
    #     shared_buffers: 4GB
    #     max_connections: "200"

# Serves the API, and performs placement and failover. Any number: its state is in the bucket, and running computes continue
# without it.
control_plane:
  hosts:
    storage-1: {}

# What clients connect to. With two or more, one may fail.
proxies:
  hosts:
    storage-2: {}

# Only when you have no S3 of your own: SeaweedFS on one host, without replication. Otherwise leave the group out and set
# remote_storage_endpoint in group_vars/all/main.yml.
# object_store:
#   hosts:
#     store-1:

# Prometheus, with alerts and a status page (docs/operate/alerts.md).
# monitoring:
#   hosts:
#     watch-1:

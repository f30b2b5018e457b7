# The user that storage services run as. Proxies have another, with -proxy behind this name.
cluster_user: neon
# Where the configuration of every service is.
cluster_config_dir: /etc/neon
# Services ask each other, computes and operators for tokens. If false, whoever reaches a port may read and change everything there.
cluster_tokens: true
# What all keys for tokens are made of: 64 hexadecimal digits.
cluster_token_secret: "{{ control_plane_password_key | default(cluster_open_secret) }}"
# Raise it by one to have other keys and tokens.
cluster_token_epoch: 1
# Which cluster this is among those that have had the bucket. Raise it by one when playbooks/recover.yml says so.
cluster_epoch: 1
# Room that a disk must have, in MiB, for site.yml to change anything.
cluster_min_free_mib: 1024
# Whether preflight refuses hosts whose data, keys or swap are not on dm-crypt.
cluster_require_encrypted_disks: false
# Whether preflight accepts Ubuntu 24.04, on which this project was not tested.
cluster_allow_ubuntu: false
# Where the control node keeps the private CA and generated secrets. Hidden, or Ansible would read it as a part of the inventory.
cluster_secrets_dir: "{{ hostvars[groups.safekeepers | default([]) | first | default(inventory_hostname)].inventory_dir }}/.neon-secrets"
# Files there that site.yml fills with random digits for a new cluster.
cluster_generated_secrets: []
# Whether a playbook that changes the cluster refuses to run beside another.
cluster_lock: true
# Outside services whose failure is only a warning: backups, mirror, alertmanager, identity_provider.
cluster_tolerated_outages: []

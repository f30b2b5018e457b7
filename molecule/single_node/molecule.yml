# inventory/single-node as it is, on a Debian 13 server of the lab, with the newest Postgres that a Debian release ships. It watches
# itself.
ansible:
  env:
    LAB_NAME: molecule-single
    LAB_HOSTS: server:trixie
    LAB_MIRROR: postgresql-15,pgbouncer,prometheus,prometheus-node-exporter
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/molecule/shared/hosts
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/inventory/single-node
        - --inventory=${MOLECULE_SCENARIO_DIRECTORY}/inventory/instances
        - --inventory=${MOLECULE_SCENARIO_DIRECTORY}/inventory/monitoring.yml
        - --extra-vars=single_node_secrets=${MOLECULE_EPHEMERAL_DIRECTORY}/secrets

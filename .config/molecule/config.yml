# What all scenarios share: hosts of the lab, reached by ssh as servers are. A scenario adds LAB_NAME, LAB_HOSTS (name:suite ...)
# and LAB_MIRROR to env, and its groups.
prerun: false # it would install the clone as a collection, which the scenarios do not use
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/molecule/shared/hosts
        - --inventory=${MOLECULE_SCENARIO_DIRECTORY}/inventory/groups.yml
  playbooks:
    create: ${MOLECULE_PROJECT_DIRECTORY}/molecule/shared/create.yml
    destroy: ${MOLECULE_PROJECT_DIRECTORY}/molecule/shared/destroy.yml
  cfg:
    defaults:
      roles_path: ${MOLECULE_PROJECT_DIRECTORY}/roles
      library: ${MOLECULE_PROJECT_DIRECTORY}/library
      module_utils: ${MOLECULE_PROJECT_DIRECTORY}/module_utils
      filter_plugins: ${MOLECULE_PROJECT_DIRECTORY}/filter_plugins
      action_plugins: ${MOLECULE_PROJECT_DIRECTORY}/action_plugins
      callback_plugins: ${MOLECULE_PROJECT_DIRECTORY}/callback_plugins
      forks: 20
      internal_poll_interval: 0.01
      gathering: smart
      inject_facts_as_vars: false
      interpreter_python: /usr/bin/python3
      display_skipped_hosts: false
    ssh_connection:
      pipelining: true
      ssh_args: -o ControlMaster=auto -o ControlPersist=300s
scenario:
  # check: on bare hosts nothing may fail before anything is there.
  test_sequence: [destroy, create, check, converge, idempotence, verify, destroy]
verifier:
  name: ansible

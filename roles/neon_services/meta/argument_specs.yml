argument_specs:
  main:
    short_description: Install the service user, the programs and the compiled libraries
    description:
      - Everything is built on the control node, once per platform, and kept there by content.
      - Publishes neon_services_release_dir, the directory of the programs, for the roles of the services.
    options:
      neon_services_project:
        description: Source tree on the control node to build from. Defaults to the one that contains the role.
        type: path
      neon_services_cache:
        description: Build cache on the control node.
        type: path

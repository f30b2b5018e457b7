argument_specs:
  main:
    short_description: Distribute keys and tokens to the services of this machine
    description: If running services have no tokens yet, authentication stays off until the entry point ask has run.
    options: {}
  ask:
    short_description: Enable token authentication on this machine, once all services have tokens
    options: {}

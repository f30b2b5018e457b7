argument_specs:
  main: &main
    short_description: Let a control plane know safekeepers, pageservers and the tenants of the inventory
    description:
      - Runs once, on a host with a control plane, before pageservers ask it what they have.
      - Publishes nodes_adoption, whose tenants are those of the inventory with the pageservers that they have now.
    options:
      nodes_control_plane: &control_plane
        description: URL of the control plane.
        type: str
      nodes_end_draining:
        description: >-
          Take nodes back into service that somebody has asked the control plane to drain. Those of a removal that was given up
          come back without it.
        type: bool
  recover:
    short_description: Bring back the branches that safekeepers have lost, from the bucket
    options: &options
      nodes_control_plane: *control_plane
  losses:
    short_description: After the loss of everything but the bucket, say for each branch what is kept and what is lost
    options: *options
  remove:
    short_description: Let the other nodes have what one carries, and forget it
    options:
      <<: *options
      nodes_removed:
        description: The host's name in the inventory.
        type: str
        required: true
  drain:
    short_description: Have other pageservers take the tenants of a machine before it is restarted, if there are others
    options: *options
  wake:
    short_description: Start endpoints, and fail when one does not start
    options:
      <<: *options
      nodes_woken:
        description: Their ids.
        type: list
        elements: str
        required: true
  compute_hosts:
    short_description: Let a control plane know the compute hosts, once their agents run
    options: *options

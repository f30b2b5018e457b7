argument_specs:
  main: &main
    short_description: Register the inventory's safekeepers, pageservers and tenants with the control plane
    description:
      - Runs once, on a host with a control plane, before pageservers ask it what they have.
      - Publishes nodes_adoption, whose tenants are those of the inventory with the pageservers that they have now.
    options:
      nodes_control_plane: &control_plane
        description: Internal. URL of the control plane.
        type: str
      nodes_end_draining:
        description: Reactivate nodes that an operator has drained. Nodes of an abandoned removal are reactivated regardless.
        type: bool
  recover:
    short_description: Restore from the bucket the branches that safekeepers have lost
    options: &options
      nodes_control_plane: *control_plane
  losses:
    short_description: After disaster recovery, report for each branch what is kept and what is lost
    options: *options
  remove:
    short_description: Drain a node and deregister it
    options:
      <<: *options
      nodes_removed:
        description: Internal. Inventory name of the host to remove.
        type: str
        required: true
      nodes_removed_processes:
        description: Internal. Remove only the pageservers with these node IDs, instead of the whole host.
        type: list
        elements: int
        default: []
  drain:
    short_description: Move a machine's tenants to other pageservers, if any, before it reboots
    options: {}
  wake:
    short_description: Start endpoints, and fail when one does not start
    options:
      nodes_woken:
        description: Internal. IDs of the endpoints to start.
        type: list
        elements: str
        required: true
  compute_hosts:
    short_description: Register the compute hosts with the control plane, once their agents run
    options: *options

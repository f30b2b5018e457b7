argument_specs:
  main:
    short_description: Open each cluster port of this machine only to the hosts that use it
    description:
      - The rules come from the groups of the inventory, and concern the ports of the cluster only, unless asked for more.
      - They live in a table of their own; other tables of the host are left alone.
      - New rules are rolled back after three minutes unless a new connection to the host gets through.
    options:
      firewall_enabled:
        description: Manage nftables rules for the cluster's ports. False leaves the firewall unchanged.
        type: bool
        default: true
      firewall_other_ports:
        description: >-
          Leave other ports unchanged, or close all but SSH and ICMP. Defaults to open (closed in a cluster without
          cluster_token_secret).
        type: str
        choices: [open, closed]
      firewall_ssh_port:
        description: Deprecated. A port to keep open in addition to those of sshd, which are detected.
        type: int
      firewall_client_networks:
        description: Networks from which clients may connect to proxies and static computes. The inventory must set it.
        type: list
        elements: str
      firewall_extra_rules:
        description: Additional rules, in nftables syntax.
        type: list
        elements: str
        default: []

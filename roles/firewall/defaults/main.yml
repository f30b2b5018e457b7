# A host in the inventory may say false, and then nothing here touches it.
firewall_enabled: true
# What else listens on this host is open or closed: by default it stays as it was. Closed leaves ssh and ICMP open.
# Release 0.1.0 always closed it, and only its clusters run without a secret for tokens.
firewall_other_ports: "{{ 'closed' if __cluster_seen is defined and cluster_token_secret == cluster_open_secret else 'open' }}"
# From where clients may connect to computes and proxies. Preflight refuses an inventory that does not say.
firewall_client_networks: []
# Rules of your own, in nftables' language, placed before those that refuse.
firewall_extra_rules: []

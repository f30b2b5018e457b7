argument_specs:
  main:
    short_description: Install the wildcard TLS certificate of the endpoints
    description:
      - Proxies and compute hosts have one, because TLS of Postgres clients may end at either.
      - Either the operator's own, or one that a CA signs for a key that this host generates and that never leaves it.
      - Or one from a public CA, which the control planes order and renew by ACME.
    options:
      endpoint_certificate_zone:
        description: Internal. DNS domain of the endpoints, from neon_zone.
        type: str
      endpoint_certificate_file:
        description: >-
          Certificate for C(*.ZONE) with its chain, a PEM file on the control node. If empty, a CA signs one for each host.
        type: str
        default: ""
      endpoint_certificate_key_file:
        description: Private key of that certificate, a PEM file on the control node. It may be encrypted with ansible-vault.
        type: str
        default: ""
      endpoint_certificate_authority_file:
        description: Certificate of your own CA, a PEM file on the control node. If empty, site.yml creates a private CA.
        type: str
        default: ""
      endpoint_certificate_authority_key_file:
        description: >-
          Private key of that CA, a PEM file on the control node, without a passphrase. It may be encrypted with ansible-vault.
        type: str
        default: ""
      endpoint_certificate_dir:
        description: Directory of the private CA on the control node. Defaults to C(certificates/ZONE) in cluster_secrets_dir.
        type: path
      endpoint_certificate_acme_provider:
        description: >-
          lego's code of the zone's DNS provider, such as C(route53). If set, the control planes order and renew the certificate
          by ACME, and you accept the CA's terms of service.
        type: str
        default: ""
      endpoint_certificate_acme_email:
        description: Email address of the ACME account.
        type: str
        default: ""
      endpoint_certificate_acme_environment:
        description: Environment variables for lego, with the DNS provider's credentials. Keep them in a vault.
        type: dict
        default: {}
      endpoint_certificate_acme_server:
        description: URL of the CA's ACME directory.
        type: str
        default: https://acme-v02.api.letsencrypt.org/directory
      endpoint_certificate_acme_extra_args:
        description: More global options for lego, such as C(--dns.resolvers). Other users of the host can see them.
        type: list
        elements: str
        default: []
      endpoint_certificate_user:
        description: Internal. User that reads the certificate on this host.
        type: str

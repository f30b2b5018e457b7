endpoint_certificate_zone: "{{ neon_zone }}"
# A certificate of your own for *.ZONE with its chain, and its key: PEM files on the control node, which every host gets.
endpoint_certificate_file: ""
endpoint_certificate_key_file: ""
# Or an authority of your own, PEM files on the control node: it signs a certificate for the key that each host makes.
endpoint_certificate_authority_file: ""
endpoint_certificate_authority_key_file: ""
# Without either a private authority is made here, on the control node. Clients that check names trust its ca-private.pem.
endpoint_certificate_dir: "{{ cluster_secrets_dir }}/certificates/{{ endpoint_certificate_zone }}"
# Who reads the files on this host.
endpoint_certificate_user: "{{ cluster_proxy_user }}"
# Or a certificate from a public CA, which the control planes order and renew by ACME: see docs/operate/acme.md.
endpoint_certificate_acme_provider: ""
endpoint_certificate_acme_email: ""
endpoint_certificate_acme_environment: {}
endpoint_certificate_acme_server: https://acme-v02.api.letsencrypt.org/directory
endpoint_certificate_acme_extra_args: []

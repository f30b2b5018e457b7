all:
  vars:
    firewall_client_networks: ["0.0.0.0/0", "::/0"]
    remote_storage_bucket: neon
    remote_storage_access_key: NEONTESTACCESS
    remote_storage_secret_key: not-a-secret-but-a-test-value
    compute_roles: [{name: app, password: not-a-secret-either}]
    compute_databases: [{name: app, owner: app}]
    neon_tenants:
      - id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
        pageserver: ps1
        generation: 1
        timelines:
          - id: "de200bd42b49cc1814412c7e592dd6e9"
            pg_version: 15
    mesh_network: 10.213.0.0/16
    neon_zone: db.test
    control_plane_password_key: "0000000000000000000000000000000000000000000000000000000000000000" # nobody's secret
    control_plane_oidc_issuer: https://127.0.0.1:9 # no provider runs there
    cluster_tolerated_outages: [identity_provider]
    control_plane_oidc_client_secret: not-a-secret-of-a-client
    control_plane_oidc_admin_groups: [database admins]
    projects_hostaddr: "{{ hostvars.broker1.ansible_host }}"
    projects_uri_file: "{{ lookup('ansible.builtin.env', 'MOLECULE_EPHEMERAL_DIRECTORY') }}/connection"
    endpoint_certificate_dir: "{{ lookup('ansible.builtin.env', 'MOLECULE_EPHEMERAL_DIRECTORY') }}/certificate"
    # What nobody may see: tests look for it. Each host has keys of its own besides, which tasks/output.yml reads.
    own_keys: >-
      {{ dict(keys.results | map(attribute='source') | zip(keys.results | map(attribute='content') | map('b64decode')
         | map('regex_findall', '(?:PrivateKey = |PRIVATE KEY-----\n)(.+)') | map('first'))) }}
    files: "{{ control_plane_password_key | neon_token_files(1, ['safekeepers', 'pageservers', 'proxies', 'control_plane']) }}"
    secrets:
      password key: "{{ control_plane_password_key }}"
      signing key: "{{ files['signing.pem'].splitlines()[1] }}"
      safekeeper token: "{{ files['safekeeper.token'] }}"
      upcall token: "{{ files['upcall.token'] }}"
      proxy token: "{{ files['proxy.token'] }}"
      compute token: >-
        {{ control_plane_password_key | neon_token(1, 'tenant', tenant_id=hostvars.compute1.compute_tenant_id,
                                                   timeline_id=hostvars.compute1.compute_timeline_id) }}
      secret key of the bucket: "{{ remote_storage_secret_key }}"
      secret of the OIDC client: "{{ control_plane_oidc_client_secret }}"
      password of the compute: "{{ compute_roles[0].password }}"
      password of the project: "{{ lookup('ansible.builtin.file', projects_uri_file) | urlsplit('password') }}"
      key of the authority: "{{ lookup('ansible.builtin.file', endpoint_certificate_dir ~ '/ca-private.key').splitlines()[1] }}"
    neon_projects:
      - name: shop
        branches:
          - name: dev
            endpoint: {compute_units: 2, suspend_after_s: 300}
            replicas: [{name: reports, min_compute_units: 0.25}]
storage_broker:
  hosts:
    broker1:
control_plane:
  hosts:
    broker1:
proxies:
  hosts:
    broker1:
safekeepers:
  hosts:
    sk1: {safekeeper_node_id: 1}
    sk2: {safekeeper_node_id: 2}
    sk3: {safekeeper_node_id: 3}
pageservers:
  hosts:
    ps1: {pageserver_node_id: 1}
computes:
  hosts:
    compute1:
      compute_tenant_id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
      compute_timeline_id: "de200bd42b49cc1814412c7e592dd6e9"
object_store:
  hosts:
    store1:

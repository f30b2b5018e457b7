# Four hosts, each of which has several duties, as small clusters have them.
all:
  vars:
    firewall_client_networks: ["0.0.0.0/0", "::/0"]
    remote_storage_bucket: neon
    remote_storage_access_key: NEONTESTACCESS
    remote_storage_secret_key: not-a-secret-but-a-test-value
    mesh_network: 10.213.0.0/16
    neon_zone: db.test
    control_plane_password_key: "0000000000000000000000000000000000000000000000000000000000000000" # nobody's secret
    projects_hostaddr: "{{ hostvars.one.ansible_host }}"
    projects_uri_file: "{{ lookup('ansible.builtin.env', 'MOLECULE_EPHEMERAL_DIRECTORY') }}/connection"
    endpoint_certificate_dir: "{{ lookup('ansible.builtin.env', 'MOLECULE_EPHEMERAL_DIRECTORY') }}/certificate"
    neon_projects:
      - name: shop
storage_broker:
  hosts:
    one:
control_plane:
  hosts:
    one:
proxies:
  hosts:
    one:
object_store:
  hosts:
    one:
safekeepers:
  hosts:
    one: {safekeeper_node_id: 1}
    two: {safekeeper_node_id: 2}
    three: {safekeeper_node_id: 3}
    four: {safekeeper_node_id: 4}
pageservers:
  hosts:
    two: {pageserver_node_id: 1}
    three: {pageserver_node_id: 2}
computes:
  hosts:
    two:
    three:

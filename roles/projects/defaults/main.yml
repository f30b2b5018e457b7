# Projects with their branches: see meta/argument_specs.yml. What the inventory does not list stays as it is.
projects_list: "{{ neon_projects | default([]) }}"
projects_api_url: http://{{ cluster_local_address }}:{{ control_plane_port | default(cluster_defaults.control_plane_port) }}/api/v2
projects_api_key_file: "{{ cluster_config_dir }}/ansible-api.key"
# A file on the control node that gets the connection string of the first project, password included.
projects_uri_file: "{{ __projects_uri_file }}"
# The address of a proxy, for connection strings, as long as no name server leads *.ZONE there.
projects_hostaddr: ""
# The CA file by which the saved connection strings verify the server. If it is empty, they only require TLS.
projects_sslrootcert: "{{ __projects_system_trust if endpoint_certificate_acme_provider | default('') else '' }}"
# How long the first project may take to answer SQL, its first start included.
projects_verify_timeout_s: 60

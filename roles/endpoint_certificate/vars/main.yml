# Where the files are on this host. Services notice by themselves when they change.
endpoint_certificate_installed: "{{ cluster_config_dir }}/endpoints-{{ endpoint_certificate_user }}.crt"
endpoint_certificate_installed_key: "{{ cluster_config_dir }}/endpoints-{{ endpoint_certificate_user }}.key"
__endpoint_certificate_authority: "{{ endpoint_certificate_authority_file or endpoint_certificate_dir ~ '/ca-private.pem' }}"
__endpoint_certificate_authority_key: "{{ endpoint_certificate_authority_key_file or endpoint_certificate_dir ~ '/ca-private.key' }}"
# Tools of people ask the proxies for /api/v2, also by address.
__endpoint_certificate_names: >-
  {{ ['*.' ~ endpoint_certificate_zone, endpoint_certificate_zone]
     + cluster_topology.proxies | selectattr('name', 'eq', inventory_hostname) | map(attribute='host') }}

__endpoint_certificate_by_acme: "{{ endpoint_certificate_acme_provider is truthy }}"
__endpoint_certificate_acme_dir: "{{ cluster_config_dir }}/acme"
__endpoint_certificate_program: [/usr/bin/python3, -I, -S, "{{ __endpoint_certificate_acme_dir }}/acme.py"]
__endpoint_certificate_program_file:
  path: "{{ __endpoint_certificate_program | last }}"
  content: "{{ lookup('ansible.builtin.file', 'acme.py', rstrip=false) }}"
__endpoint_certificate_settings_file: "{{ __endpoint_certificate_acme_dir }}/settings.json"
# The control plane offers this file of its state directory to the other hosts.
__endpoint_certificate_copy: /var/lib/neon-control-plane/certificate.pem
__endpoint_certificate_urls: "{{ cluster_topology.control_planes | map(attribute='url') | map('regex_replace', '$', '/certificate') | list }}"
# Another zone or CA gives another key, so a certificate that fits the key is also for this zone and from this CA.
__endpoint_certificate_key: >-
  {{ (control_plane_password_key ~ cluster_token_secret)
     | neon_acme_key(cluster_token_epoch, endpoint_certificate_zone, endpoint_certificate_acme_server) }}
__endpoint_certificate_settings: >-
  {{ {'zone': endpoint_certificate_zone, 'server': endpoint_certificate_acme_server, 'email': endpoint_certificate_acme_email,
      'provider': endpoint_certificate_acme_provider, 'key': __endpoint_certificate_key,
      'arguments': endpoint_certificate_acme_extra_args | neon_list(' ') | map('string') | list,
      'environment': dict(endpoint_certificate_acme_environment | zip(endpoint_certificate_acme_environment.values() | map('string')))}
     | to_json(sort_keys=true) }}
# What this run has read or ordered on the control planes.
__endpoint_certificate_planes: "{{ groups.control_plane | map('extract', hostvars) | list }}"
__endpoint_certificate_chain: >-
  {{ (__endpoint_certificate_planes | map(attribute='__endpoint_certificate_read.content', default='') | list
      + __endpoint_certificate_planes | map(attribute='__endpoint_certificate_ordered.stdout', default='') | map('b64encode') | list
      + [__endpoint_certificate_asked.content | default('')]) | neon_acme_newest(__endpoint_certificate_key) }}
# Settings reach a control plane only after an order has succeeded with them.
__endpoint_certificate_is_wanted: >-
  {{ __endpoint_certificate_chain is falsy
     or __endpoint_certificate_settings | hash('sha256')
        not in __endpoint_certificate_planes | map(attribute='__endpoint_certificate_stored.stat.checksum', default='') }}
__endpoint_certificate_sandbox: |
  SystemCallFilter=@system-service
  SystemCallFilter=~@privileged
  SystemCallErrorNumber=EPERM
  {{ cluster_sandbox }}
# The first order runs as the renewals will, so that it fails if they would.
__endpoint_certificate_lego_sandbox: |
  User={{ cluster_user }}
  Group={{ cluster_user }}
  {{ __endpoint_certificate_sandbox }}
__endpoint_certificate_units: [neon-acme-renew.timer, neon-acme-fetch.timer, neon-acme-renew.service, neon-acme-fetch.service]

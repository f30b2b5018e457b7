# Write the inventory of a new cluster of three servers, with generated secrets in a vault. It contacts no server and replaces no file.
#
#   ansible-playbook neon_services.cluster.init -i localhost, --ask-vault-pass
#   ansible-playbook playbooks/init.yml -i localhost, --ask-vault-pass -e dest=inventory/mine
#
# It prompts for every value that -e does not set. The S3 keys may come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
# The clients' networks and the question about production have no defaults. If -e has set the servers, the user, the zone and the
# bucket, it asks nothing more. It proposes the newest major of Postgres from PGDG's repository, and postgres_major=debian declines.
# For production it offers a certificate by ACME. The DNS provider's credentials come from the environment.
#
# More: docs/start/three-servers.md

# Before the prompts, which define the same variables.
- name: Read the command line
  hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: Check whether a script has set the values
      ansible.builtin.set_fact:
        __init_scripted: >-
          {{ servers is defined and ssh_user is defined and zone is defined
             and s3_endpoint is defined and s3_region is defined and s3_bucket is defined }}

- name: Write the inventory
  hosts: localhost
  connection: local
  gather_facts: false
  vars_prompt:
    - {name: servers, prompt: "The servers' DNS names or IP addresses, separated by commas", private: false, unsafe: true,
       default: "db-1.example.org,db-2.example.org,db-3.example.org"}
    - {name: ssh_user, prompt: "The ssh user, root or one with sudo", default: root, private: false, unsafe: true}
    - {name: zone, prompt: The DNS domain of the endpoints, default: db.example.org, private: false, unsafe: true}
    - {name: s3_endpoint, prompt: "The URL of the S3 service (empty for AWS)", default: "", private: false, unsafe: true}
    - {name: s3_region, prompt: The bucket's region, default: eu-central-1, private: false, unsafe: true}
    - {name: s3_bucket, prompt: The bucket, default: my-neon-bucket, private: false, unsafe: true}
    - {name: s3_access_key, prompt: "The S3 access key (empty for AWS_ACCESS_KEY_ID)", default: "", private: false, unsafe: true}
    - {name: s3_secret_key, prompt: "The S3 secret key (empty for AWS_SECRET_ACCESS_KEY)", default: "", unsafe: true}
  vars:
    __init_here: "{{ '.' | realpath }}"
    __init_dest: "{{ [__init_here, dest | default('inventory') | expanduser] | path_join | normpath }}"
    __init_servers: "{{ (servers | split(',') if servers is string else servers) | map('trim') | select | list }}"
    __init_access_key: "{{ s3_access_key or lookup('ansible.builtin.env', 'AWS_ACCESS_KEY_ID') }}"
    __init_secret_key: "{{ s3_secret_key or lookup('ansible.builtin.env', 'AWS_SECRET_ACCESS_KEY') }}"
    __init_vault: "{{ __init_dest }}/group_vars/all/vault.yml"
    __init_production_answer: "{{ production | default(__init_asked_production.answer) | default('') | string | lower }}"
    __init_production: "{{ __init_production_answer in ['y', 'yes', 'true'] }}"
    __init_floating_address: "{{ floating_address | default(__init_asked_address.answer) | default('') }}"
    __init_backups: "{{ backups | default(__init_asked_backups.answer) | default('') }}"
    __init_client_networks: "{{ client_networks | default(__init_asked_clients.answer) | default('') | neon_list }}"
    __init_proposed_major: "{{ none | neon_proposed_major }}"
    __init_major: "{{ postgres_major | default(__init_asked_major.answer) | default(__init_proposed_major, true) | string | lower }}"
    __init_acme_provider: "{{ acme_provider | default(__init_asked_provider.answer) | default('') | regex_replace('(?i)^(n|no|none)$', '') }}"
    __init_acme_email: "{{ acme_email | default(__init_asked_email.answer) | default('') }}"
    __init_acme_names: "{{ acme_variables | default(__init_asked_variables.answer) | default('') | neon_list }}"
    __init_acme_environment: "{{ dict(__init_acme_names | zip(query('ansible.builtin.env', *__init_acme_names))) }}"
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
  tasks:
    - name: Ask for the clients' networks
      neon_question:
        prompt: "The networks from which clients connect, separated by commas (0.0.0.0/0 admits every address)"
      register: __init_asked_clients
      when: client_networks is not defined and not __init_scripted

    - name: Ask for the major of Postgres
      neon_question:
        prompt: >-
          The Postgres major, from the Postgres project's apt repository (PGDG), or debian for Debian's own [{{ __init_proposed_major }}]
      register: __init_asked_major
      when: postgres_major is not defined and not __init_scripted

    - name: Ask whether the cluster is for production
      neon_question:
        prompt: "Is this for production, with a standby, no suspension, monitoring and backups? yes or no"
      register: __init_asked_production
      when: production is not defined and not __init_scripted

    - name: Ask for a floating address
      neon_question:
        prompt: "An unused IPv4 address in the servers' subnet, to move between them (empty for none)"
      register: __init_asked_address
      when: floating_address is not defined and __init_production and not __init_scripted

    - name: Ask where backups go
      neon_question:
        prompt: "Where backups go: s3://BUCKET/PREFIX of another bucket, which the same keys open"
      register: __init_asked_backups
      when: backups is not defined and __init_production and not __init_scripted

    - name: Ask for the DNS provider
      neon_question:
        prompt: "For a certificate from Let's Encrypt, whose terms you then accept: lego's code of the DNS provider [none, after a minute]"
        timeout_s: 60
      register: __init_asked_provider
      when: acme_provider is not defined and __init_production and not __init_scripted

    - name: Ask for the email address
      neon_question:
        prompt: Your email address, for the ACME account
      register: __init_asked_email
      when: acme_email is not defined and __init_acme_provider is truthy and not __init_scripted

    - name: Ask for the DNS provider's variables
      neon_question:
        prompt: The names of the environment variables that hold the provider's credentials, separated by commas
      register: __init_asked_variables
      when: acme_variables is not defined and __init_acme_provider is truthy and not __init_scripted

    - name: Validate the answers
      ansible.builtin.assert:
        that: __init_faults | length == 0
        fail_msg: "Nothing was written. Fix this first:\n{{ __init_faults | map('regex_replace', '^', '- ') | join('\n') }}"
        quiet: true
      vars:
        __init_faults: >-
          {{ {'servers': __init_servers, 'dest': __init_dest, 'production': __init_production_answer, 'backups': __init_backups,
              'client_networks': __init_client_networks, 'major': __init_major,
              'ignores_backups': backups is defined and not __init_production | bool,
              'words': {'ssh_user': ssh_user, 'zone': zone, 's3_region': s3_region, 's3_bucket': s3_bucket},
              'variables': {'neon_zone': zone, 'remote_storage_endpoint': s3_endpoint, 'remote_storage_bucket': s3_bucket,
                            'proxy_floating_address': __init_floating_address},
              'unset': __init_acme_environment | dict2items | rejectattr('value') | map(attribute='key') | list,
              'ignores_acme': __init_acme_provider is falsy and (acme_email is defined or acme_variables is defined),
              'has_keys': __init_access_key | length > 0 and __init_secret_key | length > 0} | neon_init_faults
             + {'control_plane': ['new']} | neon_acme_problems({'new': {'endpoint_certificate_acme_provider': __init_acme_provider,
                                                                        'endpoint_certificate_acme_email': __init_acme_email}}) }}

    - name: Create the directories
      ansible.builtin.file:
        path: "{{ __init_vault | dirname }}"
        state: directory
        mode: "0755"

    - name: Write the vault
      ansible.builtin.copy:
        content: "{{ __init_access_key | neon_new_vault(__init_secret_key, __init_acme_environment) }}"
        dest: "{{ __init_vault }}"
        mode: "0600"
        force: false
        decrypt: false
      no_log: true

    - name: Create the private CA
      neon_secrets:
        directory: "{{ __init_dest }}/.neon-secrets"
        authorities: [{directory: "{{ __init_dest }}/.neon-secrets/certificates/{{ zone }}", zone: "{{ zone }}"}]
      register: __init_secrets
      failed_when: __init_secrets is failed or __init_secrets.faults | length > 0
      when: not ansible_check_mode

    # The hosts come last: a run that was cut off before is finished by the next.
    - name: Write hosts.yml, and ansible.cfg if it is missing
      ansible.builtin.template:
        src: "{{ item | basename }}.j2"
        dest: "{{ item }}"
        mode: "0644"
        force: false
      loop: ["{{ __init_here }}/ansible.cfg", "{{ __init_dest }}/hosts.yml"]

    - name: Report the next steps
      ansible.builtin.debug:
        msg: >-
          The zone is {{ zone }}, and the bucket {{ s3_bucket }} at {{ s3_endpoint or 'AWS' }}.
          The servers get {{ "Debian's own Postgres" if __init_major == 'debian' else 'Postgres ' ~ __init_major ~ ' from apt.postgresql.org' }}.
          {{ 'Production: a standby, kept sessions, no suspension, monitoring, and encrypted backups to ' ~ __init_backups if __init_production
             else 'Not for production: no standby, monitoring or backups' }}.
          Commit {{ __init_dest }}, and keep the vault password elsewhere: disaster recovery needs both. Then deploy:
          ansible-playbook {{ 'site.yml' if (__init_here ~ '/site.yml') is file else 'neon_services.cluster.site' }}
          -i {{ __init_dest | relpath(__init_here) | quote }} --ask-vault-pass
      when: not ansible_check_mode

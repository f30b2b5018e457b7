- name: Read the certificate of a control plane that --limit or --tags has left out
  ansible.builtin.slurp:
    src: "{{ __endpoint_certificate_copy }}"
  register: __endpoint_certificate_asked
  delegate_to: "{{ (groups.control_plane | default([]) + [inventory_hostname]) | first }}" # evaluated even if the task is skipped
  failed_when: false # the next task names the fix
  when: __endpoint_certificate_chain is falsy

- name: Refuse to go on without an ACME certificate
  ansible.builtin.assert:
    that: __endpoint_certificate_chain is truthy or ansible_check_mode
    fail_msg: No control plane of this run has a valid certificate for these ACME settings. Run site.yml without --limit and --tags
    quiet: true

- name: Install openssl, which reads the renewed certificates
  ansible.builtin.apt:
    name: openssl
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: not ansible_check_mode

# A service that looks between the key and the certificate keeps what it has until both fit together.
- name: Install the key, the ACME certificate and the timer that copies its renewals
  neon_files:
    files:
      - "{{ __endpoint_certificate_program_file }}"
      - path: "{{ endpoint_certificate_installed_key }}"
        content: "{{ __endpoint_certificate_key }}"
        owner: "{{ endpoint_certificate_user }}"
        mode: "0600"
      - {path: "{{ endpoint_certificate_installed }}", content: "{{ __endpoint_certificate_chain }}"}
      - {path: /etc/systemd/system/neon-acme-fetch.service, content: "{{ lookup('ansible.builtin.template', 'neon-acme-fetch.service.j2') }}"}
      - {path: /etc/systemd/system/neon-acme-fetch.timer, content: "{{ lookup('ansible.builtin.template', 'neon-acme-fetch.timer.j2') }}"}

- name: Enable the timer that copies renewed certificates
  ansible.builtin.systemd_service:
    name: neon-acme-fetch.timer
    enabled: true
    state: started
    daemon_reload: true
  when: not ansible_check_mode

- name: Install lego
  ansible.builtin.apt:
    name: [lego, openssl]
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: not ansible_check_mode

- name: Create the user that runs lego
  ansible.builtin.import_role:
    name: neon_services
    tasks_from: user

- name: Install the program that runs lego
  neon_files:
    files: ["{{ __endpoint_certificate_program_file }}"]

- name: Check which ACME settings this control plane has
  ansible.builtin.stat:
    path: "{{ __endpoint_certificate_settings_file }}"
    checksum_algorithm: sha256
  register: __endpoint_certificate_stored

- name: Read this control plane's copy of the certificate
  ansible.builtin.slurp:
    src: "{{ __endpoint_certificate_copy }}"
  register: __endpoint_certificate_read
  failed_when: __endpoint_certificate_read.content is not defined and 'not found' not in __endpoint_certificate_read.msg | lower

- name: Stop a renewal, or the order of an interrupted run, whose challenge would interfere
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [systemctl, stop, neon-acme-*.service]
  changed_when: false
  when: __endpoint_certificate_is_wanted

- name: Order a certificate, which can take minutes
  ansible.builtin.command:
    argv: >-
      {{ ['systemd-run', '--quiet', '--wait', '--pipe', '--collect', '--unit=neon-acme-order']
         + __endpoint_certificate_lego_sandbox.splitlines() | select | map('regex_replace', '^', '--property=') | list
         + __endpoint_certificate_program + ['order'] }}
    stdin: "{{ __endpoint_certificate_settings }}"
    strip_empty_ends: false
  register: __endpoint_certificate_ordered
  changed_when: __endpoint_certificate_ordered.rc == 0
  failed_when: false # the next task shows the error, which no_log would hide
  no_log: true
  when: __endpoint_certificate_is_wanted and inventory_hostname == groups.control_plane | select('in', ansible_play_hosts) | first

- name: Refuse ACME settings that give no certificate
  ansible.builtin.assert:
    that: __endpoint_certificate_ordered.rc == 0
    fail_msg: >-
      No service or certificate was changed:
      {{ __endpoint_certificate_ordered.stderr | default('') | trim | regex_replace('^error: ', '') or __endpoint_certificate_ordered.msg }}
    quiet: true
  any_errors_fatal: true
  when: __endpoint_certificate_ordered is not skipped and not ansible_check_mode

# The certificate comes first: a run that is cut off after the settings must not keep an older one.
- name: Install the certificate, the ACME settings and the timer of the renewal
  neon_files:
    files:
      - {path: "{{ __endpoint_certificate_copy | dirname }}", owner: "{{ cluster_user }}", mode: "0700"}
      - {path: "{{ __endpoint_certificate_copy }}", content: "{{ __endpoint_certificate_chain }}", owner: "{{ cluster_user }}"}
      - {path: "{{ __endpoint_certificate_settings_file }}", content: "{{ __endpoint_certificate_settings }}", mode: "0600"}
      - {path: /etc/systemd/system/neon-acme-renew.service, content: "{{ lookup('ansible.builtin.template', 'neon-acme-renew.service.j2') }}"}
      - {path: /etc/systemd/system/neon-acme-renew.timer, content: "{{ lookup('ansible.builtin.template', 'neon-acme-renew.timer.j2') }}"}

- name: Enable the timer of the renewal
  ansible.builtin.systemd_service:
    name: neon-acme-renew.timer
    enabled: true
    state: started
    daemon_reload: true
  when: not ansible_check_mode

# Debian's own unit starts only with /etc/keepalived/keepalived.conf, which stays the operator's.
- name: Install keepalived
  ansible.builtin.apt:
    name: keepalived
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 300
  when: not ansible_check_mode

- name: Configure keepalived
  neon_files:
    files:
      - {path: "{{ __proxy_floating_check }}", content: "{{ lookup('ansible.builtin.file', 'floating_address.py', rstrip=false) }}"}
      - {path: "{{ __proxy_floating_config }}", content: "{{ lookup('ansible.builtin.template', 'keepalived.conf.j2') }}"}
    check: [/usr/sbin/keepalived, --config-test, --use-file, "{{ __proxy_floating_config }}"]

- name: Enable and start keepalived
  neon_service:
    name: floating_address.service
    unit: "{{ lookup('ansible.builtin.template', 'floating_address.service.j2') }}"
    reads: ["{{ __proxy_floating_config }}"]
  throttle: 1

# A Prometheus that has other duties must not lose them.
- name: Check for an existing Prometheus
  ansible.builtin.command:
    argv: [systemctl, is-active, prometheus.service]
    creates: /etc/systemd/system/prometheus.service
  register: __monitoring_other
  changed_when: false
  failed_when: false
  check_mode: false

- name: Refuse to replace an existing Prometheus
  ansible.builtin.assert:
    that: __monitoring_other.stdout != 'active'
    fail_msg: >-
      {{ inventory_hostname }} already runs another Prometheus. Set monitoring_enabled: false and configure that one (docs/operate/alerts.md),
      or put another host into the group monitoring
    quiet: true

- name: Install the Prometheus package without starting it
  ansible.builtin.apt:
    name: prometheus
    install_recommends: false
    update_cache: true
    cache_valid_time: 3600
    policy_rc_d: 101
    lock_timeout: 300
  when: not ansible_check_mode

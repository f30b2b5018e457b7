- name: Enable and start Prometheus
  neon_service:
    name: prometheus.service
    unit: "{{ lookup('ansible.builtin.template', 'prometheus.service.j2') }}"
    reads: ["{{ __monitoring_config_dir }}/prometheus.yml", "{{ __monitoring_config_dir }}/alerts.yml"]
    check: [promtool, check, config, "{{ __monitoring_config_dir }}/prometheus.yml"]
    status_url: http://{{ monitoring_listen_address }}:{{ monitoring_port }}/-/ready

- name: Write the scrape configuration, alert rules and dashboard
  neon_files:
    files:
      - {path: "{{ monitoring_data_dir }}", owner: prometheus}
      - path: "{{ __monitoring_config_dir }}/prometheus.yml"
        content: "{{ lookup('ansible.builtin.template', 'prometheus.yml.j2') }}"
      - path: "{{ __monitoring_config_dir }}/alerts.yml"
        content: "{{ lookup('ansible.builtin.file', 'alerts.yml', rstrip=false) }}"
      - path: "{{ __monitoring_config_dir }}/consoles/index.html"
        content: "{{ lookup('ansible.builtin.template', 'consoles/index.html.j2') }}"

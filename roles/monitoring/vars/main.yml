__monitoring_config_dir: /etc/prometheus/neon
__monitoring_targets: "{{ groups | neon_metrics_targets(hostvars) }}"
# What docs/operate/alerts.md says, by alert: the page shows it beside each.
__monitoring_advice: "{{ dict(__monitoring_docs.split('\n## ')[1:] | map('split', '\n', 1)) }}"
__monitoring_docs: "{{ lookup('ansible.builtin.file', role_path ~ '/../../docs/operate/alerts.md') }}"

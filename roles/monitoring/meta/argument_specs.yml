argument_specs:
  main:
    short_description: Run Prometheus with the cluster's alerts and a status page
    options: &options
      monitoring_enabled:
        description: Install Prometheus and node_exporter. False leaves the hosts unchanged.
        type: bool
        default: true
      monitoring_listen_address:
        description: Listen address of Prometheus, which has no authentication.
        type: str
        default: 127.0.0.1
      monitoring_port:
        description: Port of Prometheus.
        type: int
        default: 9090
      monitoring_scrape_interval_s:
        description: Seconds between scrapes, and between evaluations of the alert rules.
        type: int
        default: 15
      monitoring_retention_days:
        description: Retention of metrics, in days.
        type: int
        default: 30
      monitoring_alertmanagers:
        description: Alertmanagers that receive the alerts, as HOST:PORT.
        type: list
        elements: str
        default: []
      monitoring_node_port:
        description: Port of node_exporter on every machine.
        type: int
        default: 9100
      monitoring_data_dir:
        description: Data directory of Prometheus.
        type: path
        default: /var/lib/prometheus/neon
  node:
    short_description: Install node_exporter
    options: *options

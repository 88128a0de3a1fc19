# An example configuration of Prometheus (docs/alerts.md). Rules and dashboards need both job names, and the label
# `cluster` on each target. For another cluster with the same authority, add its targets with another `cluster`.
rule_files:
  - /usr/share/regent/observability/rules.yml

scrape_configs:
  - job_name: regent-nodes
    scrape_interval: 5s
    params: {deprecated: ["false"]}
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/regent/bundle.crt
      # regent pki issue observer prometheus --dir pki
      cert_file: /etc/prometheus/regent/observer-prometheus.crt
      key_file: /etc/prometheus/regent/observer-prometheus.key
    static_configs:
      - targets: ["10.0.0.1:7401", "10.0.0.2:7401", "10.0.0.3:7401"]
        labels: {cluster: prod}

  - job_name: regent-agents
    scrape_interval: 5s
    params: {deprecated: ["false"]}
    static_configs:
      - targets: ["10.0.1.1:8008", "10.0.2.1:8008", "10.0.3.1:8008"]
        labels: {cluster: prod}

# A Prometheus configuration for a cluster on hosts; docs/operating/monitoring.md has the steps. Paths are relative to
# this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - alerts.yaml
scrape_configs:
  - job_name: cairn
    scheme: https
    # From `cairn security issue viewer:prometheus --out cairn`.
    tls_config:
      server_name: metrics.cairn
      ca_file: cairn/ca.pem
      cert_file: cairn/cert.pem
      key_file: cairn/key.pem
    static_configs:
      # Each host's --metrics-listen.
      - targets: ["127.0.0.1:7490"]

# Scrapes an `isles dashboard` on this machine: prometheus --config.file=deploy/monitoring/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: isles
    static_configs:
      - targets: ["127.0.0.1:7780"]
    # If you gave the dashboard a token, or it runs under Compose:
    # authorization: {credentials_file: /etc/prometheus/isles-token}

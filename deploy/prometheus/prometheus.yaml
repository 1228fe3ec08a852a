# Scrapes a syncer and a broker on this machine: prometheus --config.file deploy/prometheus/prometheus.yaml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: diloco
    static_configs:
      - targets: ["127.0.0.1:9551", "127.0.0.1:9552"]

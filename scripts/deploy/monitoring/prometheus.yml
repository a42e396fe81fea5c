# An example configuration: prometheus --config.file=scripts/deploy/monitoring/prometheus.yml
# Add an `alerting` section with your Alertmanager to be notified.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: baftd  # BaftdDaemonDown selects this name
    static_configs:
      - targets:  # the http_listen address of every node
          - 127.0.0.1:7413

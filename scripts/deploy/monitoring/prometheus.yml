# An example configuration: prometheus --config.file=scripts/deploy/monitoring/prometheus.yml
# Add an `alerting` section with your Alertmanager to be notified.
global:
  scrape_interval: 5s  # BaftdHostFault is late by up to the sum of these two
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: baftd  # BaftdDaemonDown selects this name
    static_configs:
      - targets:  # the http_listen address of every node
          - 127.0.0.1:7413

# Scrapes the gateways' internal listeners. Bind them to a private address (listen.internal) that
# only Prometheus and operators can reach. See docs/operations/monitoring.md.
#
# tests/e2e/project/test_prometheus.py tests this file, rules.yml and ../grafana with a real Prometheus.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

scrape_configs:
  - job_name: smartgw
    static_configs: &gateways
      - targets: ["10.0.0.2:9080", "10.0.0.3:9080"]
        labels: { cluster: eu-1 }

  # Optional per-app metrics. They reveal app names, so this job needs a read-only API token.
  - job_name: smartgw-apps
    metrics_path: /metrics/apps
    authorization: { credentials_file: smartgw.token }
    static_configs: *gateways

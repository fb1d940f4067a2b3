# promtool test rules infra/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      # Two gateways in a cluster report the same problem, which fires a single alert.
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="nats_down",severity="critical"}'
        values: 0 1x20 0x200
      - series: 'smartgw_problems{cluster="eu-1",instance="b",id="nats_down",severity="critical"}'
        values: 0 1x20 0x200
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="hosts_unreachable",severity="warning"}'
        values: 1x200
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="host_untrusted",severity="info"}'
        values: 1x200
      - series: 'up{job="smartgw",cluster="eu-1",instance="b"}'
        values: 1x9 0x200
    alert_rule_test:
      - eval_time: 1m
        alertname: SmartGatewayCritical
      - eval_time: 2m
        alertname: SmartGatewayCritical
        exp_alerts:
          - exp_labels: { cluster: eu-1, id: nats_down, severity: page }
            exp_annotations:
              summary: "eu-1: nats_down. Clients are getting errors or incorrect responses."
              runbook: docs/reference/problems.md#nats_down
      - eval_time: 12m
        alertname: SmartGatewayCritical
      - eval_time: 29m
        alertname: SmartGatewayWarning
      - eval_time: 31m
        alertname: SmartGatewayWarning
        exp_alerts:
          - exp_labels: { cluster: eu-1, id: hosts_unreachable, severity: ticket }
            exp_annotations:
              summary: "eu-1: hosts_unreachable. Another failure may cause client errors."
              runbook: docs/reference/problems.md#hosts_unreachable
      - eval_time: 7m
        alertname: SmartGatewayDown
        exp_alerts:
          - exp_labels: { cluster: eu-1, instance: b, job: smartgw, severity: page }
            exp_annotations:
              summary: b in eu-1 cannot be scraped.
              runbook: docs/reference/problems.md#gateway_not_reporting

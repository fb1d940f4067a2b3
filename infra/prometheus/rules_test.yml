# promtool test rules infra/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      # Both gateways of a cluster see the same problem: one alert.
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="bus_down",severity="critical"}'
        values: 0 1x20 0x200
      - series: 'smartgw_problems{cluster="eu-1",instance="b",id="bus_down",severity="critical"}'
        values: 0 1x20 0x200
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="app_slow",severity="warning"}'
        values: 1x200
      - series: 'smartgw_problems{cluster="eu-1",instance="a",id="first_use",severity="info"}'
        values: 1x200
      - series: 'up{job="smartgw",cluster="eu-1",instance="b"}'
        values: 1x9 0x200
    alert_rule_test:
      - eval_time: 1m
        alertname: SmartGatewayCritical
      - eval_time: 2m
        alertname: SmartGatewayCritical
        exp_alerts:
          - exp_labels: { cluster: eu-1, id: bus_down, severity: page }
            exp_annotations:
              summary: "eu-1: bus_down. Clients get errors or wrong answers."
              runbook: docs/runbooks.md#bus_down
      - eval_time: 12m
        alertname: SmartGatewayCritical
      - eval_time: 29m
        alertname: SmartGatewayWarning
      - eval_time: 31m
        alertname: SmartGatewayWarning
        exp_alerts:
          - exp_labels: { cluster: eu-1, id: app_slow, severity: ticket }
            exp_annotations:
              summary: "eu-1: app_slow. One more fault may lead to errors."
              runbook: docs/runbooks.md#app_slow
      - eval_time: 7m
        alertname: SmartGatewaySilent
        exp_alerts:
          - exp_labels: { cluster: eu-1, instance: b, job: smartgw, severity: page }
            exp_annotations:
              summary: b of eu-1 cannot be scraped.
              runbook: docs/runbooks.md#gateway_silent

# Three alerts are enough, because the gateways judge themselves. `smartgw status` and the page name
# the subject, the cause and the next step.
groups:
  - name: smartgw
    rules:
      - alert: SmartGatewayCritical
        expr: max by (cluster, id) (smartgw_problems{severity="critical"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.id }}. Clients get errors or wrong answers."
          runbook: "docs/runbooks.md#{{ $labels.id }}"
      - alert: SmartGatewayWarning
        expr: max by (cluster, id) (smartgw_problems{severity="warning"}) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.id }}. One more fault may lead to errors."
          runbook: "docs/runbooks.md#{{ $labels.id }}"
      - alert: SmartGatewaySilent
        expr: up{job="smartgw"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} cannot be scraped."
          runbook: "docs/runbooks.md#gateway_silent"

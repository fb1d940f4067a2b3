{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
{{- $labels := dict "app.kubernetes.io/name" "smartgw" "app.kubernetes.io/instance" .Release.Name }}
{{- $jobs := dict "smartgw" (dict "path" "/metrics") }}
{{- with $monitor.tokenSecret }}
  {{- $authorization := dict "credentials" (dict "name" . "key" "token") }}
  {{- $_ := set $jobs "smartgw-apps" (dict "path" "/metrics/apps" "authorization" $authorization) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (dict) $monitor.additionalLabels $labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  endpoints:
    {{- range $job, $endpoint := $jobs }}
    - port: internal
      {{- toYaml $endpoint | nindent 6 }}
      interval: {{ $monitor.scrapeInterval }}
      # The alert rules and the Grafana dashboard depend on these labels.
      relabelings:
        - { targetLabel: job, replacement: {{ $job }} }
        - { targetLabel: cluster, replacement: {{ (include "smartgw.settings" $ | fromJson).cluster | quote }} }
    {{- end }}
{{- end }}

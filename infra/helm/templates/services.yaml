{{- if .Values.gateways.enabled }}
# The Service that clients connect to.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  {{- $service := .Values.service }}
  {{- $labels := dict "app.kubernetes.io/name" "smartgw" "app.kubernetes.io/instance" .Release.Name }}
  labels: {{- merge (dict) $labels $service.labels | toYaml | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "smartgw.serviceSpec" $service | nindent 2 }}
  selector: {{- toYaml $labels | nindent 4 }}
  ports:
    {{- range include "smartgw.ports" . | fromYamlArray }}
    - name: {{ .name }}
      port: {{ .port }}
      targetPort: {{ .name }}
      protocol: {{ .protocol }}
      {{- with get $service.nodePorts .key }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
---
# Resolves to the individual gateways. Used by gateways, agents, Prometheus and `smartgw --endpoint`.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateways
  labels: &labels
    app.kubernetes.io/name: smartgw
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - { name: internal, port: 9080, targetPort: internal }
{{- end }}

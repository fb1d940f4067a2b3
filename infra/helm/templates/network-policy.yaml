{{- if .Values.networkPolicy.enabled }}
# The agents and the controller only make outbound connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-clients
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/instance: {{ .Release.Name }} }
    matchExpressions:
      - { key: app.kubernetes.io/name, operator: In, values: [smartgw-agent, smartgw-controller] }
  policyTypes: [Ingress]
{{- if .Values.gateways.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: &labels
      app.kubernetes.io/name: smartgw
      app.kubernetes.io/instance: {{ .Release.Name }}
  policyTypes: [Ingress]
  ingress:
    # The ports for clients, and the peer port, which authenticates its callers.
    - ports:
        - { port: 80 }
        - { port: 443 }
        - { port: 8443 }
        {{- if .Values.dns }}
        - { port: 53 }
        - { port: 53, protocol: UDP }
        {{- end }}
        {{- if .Values.controller.enabled }}
        # Listed one by one, because some network plugins ignore endPort.
        {{- range until (int .Values.controller.poolSize) }}
        - { port: {{ add 10000 . }} }
        {{- end }}
        {{- end }}
    {{- if .Values.metrics.serviceMonitor.enabled }}
    - ports: [{ port: 9080 }]
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ required "Set metrics.serviceMonitor.prometheusNamespace, so that the NetworkPolicy admits Prometheus." .Values.metrics.serviceMonitor.prometheusNamespace | quote }}
    {{- end }}
    {{- if .Values.multicluster.enabled }}
    # NATS, for other clusters. The load balancers' filter does not apply to this cluster's pods.
    - ports: [{ port: 4222 }, { port: 6222 }]
      from:
        {{- range .Values.multicluster.service.loadBalancerSourceRanges }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
    {{- end }}
    # All other ports, such as those of NATS, Valkey and the internal listener.
    - from:
        - podSelector:
            matchLabels: *labels
        {{- with .Values.networkPolicy.trusted }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}

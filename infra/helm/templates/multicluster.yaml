{{- $values := .Values.multicluster }}
{{- if $values.enabled }}
  {{- if not (include "smartgw.embedded" .) }}
    {{- fail "multicluster.enabled cannot be used with gateways.enabled=false or your own NATS." }}
  {{- end }}
  {{- if not $values.service.loadBalancerSourceRanges }}
    {{- fail "Set multicluster.service.loadBalancerSourceRanges to the networks that the other clusters connect from." }}
  {{- end }}
  {{- if and $values.tokenSecret (not .Values.settings.cluster) }}
    {{- fail "multicluster.tokenSecret needs a name that no other cluster has, as in: --set settings.cluster=west" }}
  {{- end }}
{{- range until (int .Values.replicas) }}
---
# Other clusters must reach each gateway individually, because NATS servers form a full mesh.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels:
    app.kubernetes.io/name: smartgw-peer
    app.kubernetes.io/instance: {{ $.Release.Name }}
  annotations: {{- toYaml $values.service.annotations | nindent 4 }}
spec:
  type: LoadBalancer
  {{- with $values.service.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  loadBalancerSourceRanges: {{ toJson $values.service.loadBalancerSourceRanges }}
  # A gateway becomes ready only after it has joined. With these two fields, the load balancer's
  # health check passes as soon as the pod exists.
  externalTrafficPolicy: Local
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ . }}
  ports:
    - { name: peers, port: 8443 }
    - { name: nats, port: 4222 }
    - { name: nats-routes, port: 6222 }
{{- end }}
{{- else if $values.tokenSecret }}
  {{- fail "multicluster.tokenSecret needs multicluster.enabled=true." }}
{{- end }}

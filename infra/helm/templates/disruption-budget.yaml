{{- if and .Values.gateways.enabled (gt (int .Values.replicas) 1) }}
# Not for a single gateway: no machine could ever be emptied of it.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: smartgw
      app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- if include "smartgw.embedded" . }}
# The gateways fill in these Secrets, so no token appears in the release or its values.
{{- $slots := list "agent" "gateway" }}
{{- if include "smartgw.managedControllerToken" . }}
  {{- $slots = append $slots "controller" }}
{{- end }}
{{- range $slots }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels:
    app.kubernetes.io/name: smartgw
    app.kubernetes.io/instance: {{ $.Release.Name }}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      {{- range $slots }}
      - {{ $.Release.Name }}-{{ . }}
      {{- end }}
    verbs: [get, patch]
  {{- if .Values.multicluster.enabled }}
  # Each gateway looks up the address of its load balancer.
  - { apiGroups: [""], resources: [services], verbs: [get] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }} }
subjects:
  - { kind: ServiceAccount, name: {{ .Release.Name }}, namespace: {{ .Release.Namespace }} }
{{- end }}

{{- if include "smartgw.embedded" . }}
# A Secret, because policies contain password hashes. It exists even without policies, so that
# adding the first one does not restart the gateways.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-policies
  labels:
    app.kubernetes.io/name: smartgw
    app.kubernetes.io/instance: {{ .Release.Name }}
{{- with .Values.policies }}
data:
  {{- range $name, $policy := . }}
  {{ replace "/" "." $name }}.json: {{ toJson $policy | b64enc | quote }}
  {{- end }}
{{- end }}
{{- else if .Values.policies }}
  {{- fail "policies has no effect with gateways.enabled=false or your own NATS. Remove it, and store the policies with `smartgw apply`." }}
{{- end }}

{{/* Not empty if the gateways run their own NATS and Valkey. */}}
{{- define "smartgw.embedded" -}}
{{- if and .Values.gateways.enabled (not (dig "nats" "servers" list .Values.settings)) }}true{{ end -}}
{{- end }}

{{/* The base domain, or the placeholder that `smartgw init` recognizes. */}}
{{- define "smartgw.domain" -}}
{{ .Values.domain | default "smartgw.localhost" }}
{{- end }}

{{/* The name that resolves to every gateway, whether or not it is ready. */}}
{{- define "smartgw.gateways" -}}
{{ .Release.Name }}-gateways.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Not empty if the gateways create and renew the controller's API token. */}}
{{- define "smartgw.managedControllerToken" -}}
{{- if and .Values.controller.enabled (not .Values.controller.tokenSecret) }}true{{ end -}}
{{- end }}

{{/* The gateway's settings with the chart's defaults, as JSON. */}}
{{- define "smartgw.settings" -}}
{{- $settings := deepCopy .Values.settings }}
{{- $defaults := dict "cluster" "main" "processes" (dict "shutdown_delay" 10) }}
{{- if include "smartgw.embedded" . }}
  {{- if not (or .Values.domain .Values.controller.enabled) }}
    {{- fail "Set domain to serve labeled Services, as in --set domain=apps.example.com, or set controller.enabled=true to serve Ingresses." }}
  {{- end }}
  {{- if not .Values.disk }}
    {{- fail "disk cannot be empty, because the gateways store their keys and your apps on it." }}
  {{- end }}
{{- else }}
  {{- if .Values.domain }}
    {{- fail (printf "With your own NATS, omit domain, and run this in a gateway's pod: smartgw config set base_domains=%s" .Values.domain) }}
  {{- end }}
  {{- if not $settings.host_networks }}
    {{- fail "settings.host_networks is required with settings.nats.servers." }}
  {{- end }}
{{- end }}
{{- $names := append (dig "tunnels" "server_names" list $settings) (include "smartgw.gateways" .) }}
{{- mergeOverwrite $defaults $settings (dict "tunnels" (dict "server_names" (uniq $names))) | toJson }}
{{- end }}

{{/* The Secret with the agents' join token. Empty if there are no agents. */}}
{{- define "smartgw.agentSecret" -}}
{{- if .Values.agent.enabled }}
  {{- if .Values.agent.tokenSecret }}{{ .Values.agent.tokenSecret }}
  {{- else if include "smartgw.embedded" . }}{{ .Release.Name }}-agent
  {{- end }}
{{- end }}
{{- end }}

{{- define "smartgw.image" -}}
image: {{ .Values.image }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{- define "smartgw.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}

{{/*
A pod template's metadata and the start of its spec. Takes `root`, the component's `name` and
`values`, and optionally the `defaults` of its spec.
*/}}
{{- define "smartgw.pod" -}}
{{- $labels := dict "app.kubernetes.io/name" .name "app.kubernetes.io/instance" .root.Release.Name }}
{{- range keys $labels }}
  {{- if hasKey ($.values.podLabels | default dict) . }}
    {{- fail (printf "Remove %s from podLabels, because the chart selects its pods by that label." .) }}
  {{- end }}
{{- end }}
{{- $security := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $spec := dict "securityContext" $security "nodeSelector" (dict "kubernetes.io/os" "linux") }}
{{- if hasKey .values "replicas" }}
  {{- $spread := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
  {{- $constraints := deepCopy (.values.topologySpreadConstraints | default (list $spread)) }}
  {{- range $constraints }}
    {{- $_ := set . "labelSelector" (.labelSelector | default (dict "matchLabels" $labels)) }}
  {{- end }}
  {{- $_ := set $spec "topologySpreadConstraints" $constraints }}
{{- end }}
{{- $spec = mergeOverwrite $spec (.defaults | default dict) }}
{{- $given := pick .values "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- $_ := set $given "securityContext" .values.podSecurityContext }}
{{- $_ := set $given "imagePullSecrets" .root.Values.imagePullSecrets }}
{{- range $key, $value := $given }}
  {{- if $value }}
    {{- $spec = mergeOverwrite $spec (dict $key $value) }}
  {{- end }}
{{- end -}}
metadata:
  labels: {{- merge (dict) $labels (.values.podLabels | default dict) | toYaml | nindent 4 }}
  {{- with .values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- toYaml $spec | nindent 2 }}
  # A Service named smartgw would add SMARTGW_PORT, and unknown variables are rejected.
  enableServiceLinks: false
{{- end }}

{{/* The spec of a Service for clients, without its selector and ports. Takes `service` values. */}}
{{- define "smartgw.serviceSpec" -}}
{{- $spec := omit . "annotations" "labels" "nodePorts" }}
{{- if and (eq .type "ClusterIP") (not .externalIPs) }}
  {{- $spec = omit $spec "externalTrafficPolicy" }}
{{- end }}
{{- if and .nodePorts (eq .type "ClusterIP") }}
  {{- fail "service.nodePorts needs service.type=NodePort or LoadBalancer." }}
{{- end }}
{{- range $key, $value := $spec }}
  {{- if not $value }}
    {{- $_ := unset $spec $key }}
  {{- else if and (hasPrefix "loadBalancer" $key) (ne $.type "LoadBalancer") }}
    {{- fail (printf "service.%s needs service.type=LoadBalancer." $key) }}
  {{- end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{/* The gateways' ports for clients, as a YAML list. `key` is a port's name in the values. */}}
{{- define "smartgw.ports" -}}
- { key: http, name: http, port: 80, protocol: TCP }
{{- if .Values.https }}
- { key: https, name: https, port: 443, protocol: TCP }
{{- end }}
{{- if .Values.peers }}
- { key: peers, name: peers, port: 8443, protocol: TCP }
{{- end }}
{{- if .Values.dns }}
- { key: dns, name: dns-udp, port: 53, protocol: UDP }
- { key: dns, name: dns-tcp, port: 53, protocol: TCP }
{{- end }}
{{- end }}

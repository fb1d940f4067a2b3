{{- /*
Rejects values that are missing, or that would have no effect. Renders no object.
Helm renders this file first, because it goes through the templates in reverse alphabetical order.
*/}}
{{- /* A key with nothing after it is null, which makes Helm delete the default too. */}}
{{- range $path := list
  "image" "gateways" "agent" "settings" "hostPort" "multicluster" "multicluster.service" "networkPolicy"
  "controller" "controller.classes" "controller.tenants"
  "service" "service.type" "service.labels" "service.ipFamilyPolicy" "service.nodePorts"
  "metrics" "metrics.serviceMonitor" "metrics.serviceMonitor.additionalLabels"
}}
  {{- $value := $.Values }}
  {{- range splitList "." $path }}
    {{- if not (hasKey $value .) }}
      {{- fail (printf "%s has no value. Set it, or remove its line to use the default." $path) }}
    {{- end }}
    {{- $value = get $value . }}
  {{- end }}
{{- end }}
{{- $controller := .Values.controller }}
{{- $guide := "See docs/kubernetes/ingress.md#several-clusters." }}
{{- if .Values.gateways.enabled }}
  {{- if $controller.caConfigMap }}
    {{- fail (printf "controller.caConfigMap needs gateways.enabled=false. %s" $guide) }}
  {{- end }}
  {{- if include "smartgw.embedded" . }}
    {{- if $controller.endpoint }}
      {{- fail (printf "controller.endpoint needs gateways.enabled=false or your own NATS. %s" $guide) }}
    {{- end }}
  {{- else if and $controller.enabled (not (and $controller.tokenSecret $controller.endpoint .Values.agent.tokenSecret .Values.peers)) }}
    {{- fail (printf "With settings.nats.servers, the controller needs controller.tokenSecret, controller.endpoint, agent.tokenSecret and peers=true. %s" $guide) }}
  {{- end }}
  {{- range list "https" "peers" "dns" }}
    {{- if and (hasKey $.Values.service.nodePorts .) (not (get $.Values .)) }}
      {{- fail (printf "service.nodePorts.%s needs %s=true." . .) }}
    {{- end }}
  {{- end }}
{{- else }}
  {{- range list "domain" "settings" "keys" "files" }}
    {{- if get $.Values . }}
      {{- fail (printf "%s has no effect with gateways.enabled=false. Configure the gateways where they run." .) }}
    {{- end }}
  {{- end }}
  {{- if and .Values.agent.enabled (not .Values.agent.tokenSecret) }}
    {{- fail (printf "agent.tokenSecret is required with gateways.enabled=false. %s" $guide) }}
  {{- end }}
  {{- range list "name" "endpoint" "addresses" "tokenSecret" }}
    {{- if and $controller.enabled (not (get $controller .)) }}
      {{- fail (printf "controller.%s is required with gateways.enabled=false. %s" . $guide) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if .Values.hostNetwork }}
  {{- fail "hostNetwork would expose NATS, Valkey and the internal listener on each node, where no NetworkPolicy applies. Set hostPort.enabled=true instead, which opens only the ports for clients." }}
{{- end }}
{{- if and (not .Values.gateways.enabled) (or .Values.hostPort.enabled .Values.metrics.serviceMonitor.enabled) }}
  {{- fail "hostPort and metrics have no effect with gateways.enabled=false. Remove them." }}
{{- end }}
{{- if and (include "smartgw.embedded" .) (dig "dashboard" "public" false .Values.settings) (not (or .Values.domain .Values.settings.hostnames)) }}
  {{- fail "settings.dashboard.public needs a domain, as in: --set domain=apps.example.com" }}
{{- end }}

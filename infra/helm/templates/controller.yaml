{{- if .Values.controller.enabled }}
{{- $values := .Values.controller }}
{{- $name := printf "%s-controller" .Release.Name }}
{{- $role := printf "%s:%s" .Release.Namespace $name }}
{{- range $class, $settings := $values.classes }}
  {{- $address := $settings.address | default (ternary "shared" "own" (eq $class "smartgw")) }}
  {{- if and (eq $address "own") (not $.Values.gateways.enabled) }}
    {{- fail (printf "The class %s has its own address, which needs gateways.enabled=true. If the class is public, set controller.classes.%s.address=shared." $class $class) }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: &labels
    app.kubernetes.io/name: smartgw-controller
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  replicas: {{ $values.replicas }}
  selector:
    matchLabels: *labels
  template:
    {{- include "smartgw.pod" (dict "root" . "name" "smartgw-controller" "values" $values) | nindent 4 }}
      serviceAccountName: {{ $name }}
      containers:
        - name: controller
          {{- include "smartgw.image" . | nindent 10 }}
          args:
            - controller
            - --service={{ .Release.Namespace }}/{{ .Release.Name }}
            - --endpoint={{ $values.endpoint | default (printf "https://api.%s" (include "smartgw.domain" .)) }}
            {{- if .Values.gateways.enabled }}
            - --peer-address={{ .Release.Name }}-api.{{ .Release.Namespace }}.svc:8443
            - --pin-file=/pins/token
            {{- end }}
            - --token-file=/token/token
            {{- if $values.name }}
            - {{ printf "--name=%s" $values.name | quote }}
            {{- else if $values.addresses }}
            - --name={{ (include "smartgw.settings" . | fromJson).cluster }}
            {{- end }}
            {{- range $values.addresses }}
            - {{ printf "--address=%s" . | quote }}
            {{- end }}
            {{- range $class, $settings := $values.classes }}
            - {{ printf "--ingress-class=%s=%s" $class (toJson $settings) | quote }}
            {{- end }}
            {{- range $values.gatewayAnnotations }}
            - {{ printf "--gateway-annotation=%s" . | quote }}
            {{- end }}
            {{- range $values.gatewayLabels }}
            - {{ printf "--gateway-label=%s" . | quote }}
            {{- end }}
            {{- range $values.gatewayAddresses }}
            - {{ printf "--gateway-address=%s" . | quote }}
            {{- end }}
            {{- range $namespace, $tenant := $values.tenants }}
            - {{ printf "--tenant=%s=%s" $namespace $tenant | quote }}
            {{- end }}
            {{- range $namespace, $grants := .Values.agent.namespaces }}
            - {{ printf "--namespace=%s=%s" $namespace (join "," $grants) | quote }}
            {{- end }}
            {{- range .Values.agent.externalNetworks }}
            - {{ printf "--external-network=%s" . | quote }}
            {{- end }}
            - --ready-file=/state/ready
            - --json
          {{- if or $values.caConfigMap $values.extraEnvs }}
          env:
            {{- if $values.caConfigMap }}
            - { name: SSL_CERT_FILE, value: /ca/ca.crt }
            {{- end }}
            {{- with $values.extraEnvs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          # Stops a rollout whose controllers cannot list their objects.
          startupProbe:
            exec: { command: [python, -IS, -c, "open('/state/ready')"] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 450
          resources: {{- toYaml $values.resources | nindent 12 }}
          securityContext: {{- include "smartgw.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: token, mountPath: /token, readOnly: true }
            - { name: state, mountPath: /state }
            {{- if .Values.gateways.enabled }}
            - { name: pins, mountPath: /pins, readOnly: true }
            {{- end }}
            {{- if $values.caConfigMap }}
            - { name: ca, mountPath: /ca, readOnly: true }
            {{- end }}
      volumes:
        # Listing the key makes the kubelet wait for the token before it starts the pod.
        - name: token
          secret:
            secretName: {{ $values.tokenSecret | default $name }}
            items: [{ key: token, path: token }]
        {{- if .Values.gateways.enabled }}
        # The agents' join token lists the cluster's current keys.
        - name: pins
          secret:
            {{- if include "smartgw.embedded" . }}
            secretName: {{ .Release.Name }}-agent
            {{- else }}
            secretName: {{ .Values.agent.tokenSecret }}
            {{- end }}
            items: [{ key: token, path: token }]
        {{- end }}
        - name: state
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- with $values.caConfigMap }}
        - name: ca
          configMap:
            name: {{ . }}
            items: [{ key: ca.crt, path: ca.crt }]
        {{- end }}
{{- if .Values.gateways.enabled }}
---
# The gateways that are ready, so that the controller never reads from one that is still starting.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-api
  labels:
    app.kubernetes.io/name: smartgw-controller
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: smartgw
    app.kubernetes.io/instance: {{ .Release.Name }}
  ports:
    - { name: api, port: 8443 }
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: smartgw
  {{- if dig "smartgw" "default" false $values.classes }}
  annotations: { ingressclass.kubernetes.io/is-default-class: "true" }
  {{- end }}
spec:
  controller: smartgw.io/controller
{{- if .Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass" }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: smartgw
spec:
  controllerName: smartgw.io/controller
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - { apiGroups: [""], resources: [namespaces, services], verbs: [list, watch] }
  # RBAC cannot restrict this to the TLS and basic authentication Secrets that are in use.
  - { apiGroups: [""], resources: [secrets], verbs: [get, list, watch] }
  # The CAs that BackendTLSPolicies refer to.
  - { apiGroups: [""], resources: [configmaps], verbs: [get] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [list, watch] }
  - apiGroups: [gateway.envoyproxy.io]
    resources: [securitypolicies, clienttrafficpolicies, backendtrafficpolicies, envoyextensionpolicies]
    verbs: [list, watch]
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, httproutes, grpcroutes, referencegrants, backendtlspolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses/status, gateways/status, httproutes/status, grpcroutes/status, backendtlspolicies/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - { apiGroups: [""], resources: [services], verbs: [create, patch, delete] }
  # RBAC cannot restrict `create` to a name.
  - { apiGroups: [""], resources: [configmaps], verbs: [create] }
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ .Release.Name }}-backends]
    verbs: [get, patch]
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ $name }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
{{- end }}

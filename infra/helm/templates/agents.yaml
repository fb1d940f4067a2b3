{{- $secret := include "smartgw.agentSecret" . }}
{{- if $secret }}
{{- $name := printf "%s-agent" .Release.Name }}
{{- $role := printf "%s:%s" .Release.Namespace $name }}
{{- $priority := printf "%s.%s" $name .Release.Namespace }}
{{- if not .Values.agent.priorityClassName }}
# Not system-node-critical, because some providers restrict that class to their own namespaces.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ $priority }}
value: 1000000000
description: The pods of a node receive requests only while its Smart Gateway agent runs.
---
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: &labels
    app.kubernetes.io/name: smartgw-agent
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  selector:
    matchLabels: *labels
  # The new agent connects before the old agent stops, so that the node's pods stay reachable.
  updateStrategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  minReadySeconds: 5
  template:
    {{- $defaults := dict "priorityClassName" $priority }}
    {{- include "smartgw.pod" (dict "root" . "name" "smartgw-agent" "values" .Values.agent "defaults" $defaults) | nindent 4 }}
      serviceAccountName: {{ $name }}
      # Allows for --shutdown-timeout. A long timeout is harmless, because the new agent is already serving.
      terminationGracePeriodSeconds: 315
      containers:
        - name: agent
          {{- include "smartgw.image" . | nindent 10 }}
          args:
            - host
            - kubernetes
            - --node=$(NODE_NAME)
            - --join-file=/token/token
            - --shutdown-timeout=300s
            {{- if include "smartgw.embedded" . }}
            - --tunnel=https://{{ include "smartgw.gateways" . }}:443
            {{- else if and .Values.gateways.enabled .Values.peers }}
            - --tunnel=https://{{ include "smartgw.gateways" . }}:8443
            {{- end }}
            {{- range $namespace, $grants := .Values.agent.namespaces }}
            - {{ printf "--namespace=%s=%s" $namespace (join "," $grants) | quote }}
            {{- end }}
            {{- range $namespace, $tenant := .Values.controller.tenants }}
            {{- if ne $tenant "default" }}
            - {{ printf "--tenant-namespace=%s" $namespace | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.controller.enabled }}
            - --backends={{ .Release.Namespace }}/{{ .Release.Name }}-backends
            {{- end }}
            {{- range .Values.agent.externalNetworks }}
            - {{ printf "--external-network=%s" . | quote }}
            {{- end }}
            {{- if .Values.agent.externalNetworks }}
            - --agents={{ .Release.Namespace }}/{{ $name }}
            {{- end }}
            - --ready-file=/state/ready
            - --json
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: XDG_STATE_HOME, value: /state }
            {{- with .Values.agent.extraEnvs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          # Stops a rollout whose agents cannot connect, while the old agents are still serving.
          startupProbe:
            exec: { command: [python, -IS, -c, "open('/state/ready')"] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 450
          resources: {{- toYaml .Values.agent.resources | nindent 12 }}
          securityContext: {{- include "smartgw.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: token, mountPath: /token, readOnly: true }
            - { name: state, mountPath: /state }
            - { name: uploads, mountPath: /tmp }
      volumes:
        # Listing the key makes the kubelet wait for the token before it starts the pod.
        - name: token
          secret:
            secretName: {{ $secret }}
            items: [{ key: token, path: token }]
        - name: state
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        # Uploads that do not fit in memory take at most 1 GiB.
        - name: uploads
          emptyDir: { sizeLimit: 2Gi }
{{- if .Values.agent.externalNetworks }}
---
# Tells the agents which nodes have one, so that they can divide the other endpoints among them.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: smartgw-agent
    app.kubernetes.io/instance: {{ .Release.Name }}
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
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
{{- if .Values.controller.enabled }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ .Release.Name }}-backends]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
{{- end }}
{{- end }}

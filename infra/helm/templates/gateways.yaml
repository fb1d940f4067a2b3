{{- if .Values.gateways.enabled }}
{{- $embedded := include "smartgw.embedded" . }}
{{- $settings := include "smartgw.settings" . | fromJson }}
{{- /* Shared settings become options of `init`, and the others become environment variables. */}}
{{- $flat := dict }}
{{- range $name, $value := $settings }}
  {{- if kindIs "map" $value }}
    {{- range $key, $inner := $value }}
      {{- $_ := set $flat (printf "%s.%s" $name $key) $inner }}
    {{- end }}
  {{- else }}
    {{- $_ := set $flat $name $value }}
  {{- end }}
{{- end }}
{{- $shared := dict }}
{{- $machine := dict }}
{{- range $key, $value := $flat }}
  {{- if not (kindIs "invalid" $value) }}
    {{- $text := kindIs "string" $value | ternary $value (toJson $value) }}
    {{- if not (has $key ($.Files.Lines "shared-settings.txt")) }}
      {{- $_ := set $machine $key $text }}
    {{- else if $embedded }}
      {{- $_ := set $shared $key $text }}
    {{- else }}
      {{- fail (printf "settings.%s is shared by all gateways that use your NATS. Omit it, and run this in a gateway's pod: smartgw config set '%s=%s'" $key $key $text) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $ipv6 := or (has "IPv6" .Values.service.ipFamilies) (hasSuffix "DualStack" .Values.service.ipFamilyPolicy) }}
{{- if and $ipv6 .Values.dns }}
  {{- fail "The chart serves DNS only over IPv4. Set dns=false, or remove service.ipFamilyPolicy and service.ipFamilies." }}
{{- end }}
{{- $processes := $settings.processes }}
{{- $unready := $processes.shutdown_delay | ceil }}
{{- $drain := max (get $processes "drain_timeout" | default 5 | ceil) (dig "stream_drain_timeout" 300 $processes | ceil) }}
{{- /* The gateways would not start with another cluster or a domain that is in use, so stop before replacing them. */}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and $embedded $installed (dig "status" "readyReplicas" 0 $installed) }}
  {{- if and .Values.multicluster.tokenSecret (not (has "--join-file=/join/token" (first $installed.spec.template.spec.containers).args)) }}
    {{- fail "This release already belongs to an installation. Set multicluster.tokenSecret only in a new release." }}
  {{- end }}
  {{- range (first $installed.spec.template.spec.containers).args }}
    {{- $option := splitn "=" 2 . }}
    {{- if and (eq $option._0 "--domain") (ne $option._1 (include "smartgw.domain" $)) }}
      {{- if not $.Values.domain }}
        {{- fail (printf "The domain of an installation cannot be removed. Keep the value %s, or set another." $option._1) }}
      {{- end }}
      {{- include "smartgw.checkAddedDomain" $.Values.domain }}
    {{- else if and (eq $option._0 "--cluster") (ne (toString $settings.cluster) $option._1) }}
      {{- fail (printf "The cluster of an installation cannot be changed. Keep the value %s." $option._1) }}
    {{- end }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: &labels
    app.kubernetes.io/name: smartgw
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-gateways
  # After an outage, a gateway may need the others to start before it becomes ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    {{- $defaults := include "smartgw.gatewayPod" . | fromYaml }}
    {{- include "smartgw.pod" (dict "root" . "name" "smartgw" "values" .Values "defaults" $defaults) | nindent 4 }}
      {{- if $embedded }}
      serviceAccountName: {{ .Release.Name }}
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      # Allows for the shutdown delay, the wait for DNS caches to expire, and the longest drain.
      terminationGracePeriodSeconds: {{ add $unready $drain 105 }}
      {{- if .Values.keys }}
      initContainers:
        # Copies the keys, because mounted Secrets are group-readable, which the gateway rejects.
        - name: keys
          {{- include "smartgw.image" . | nindent 10 }}
          command: [python, -c]
          args:
            - |
              import glob, os, shutil
              os.umask(0o077)
              for key in glob.glob("/secret/*"):
                  shutil.copyfile(key, "/keys/" + os.path.basename(key))
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "smartgw.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: keys, mountPath: /keys }
      {{- end }}
      containers:
        - name: gateway
          {{- include "smartgw.image" . | nindent 10 }}
          {{- if $embedded }}
          # The first start creates or joins the installation, and later starts only run it.
          args:
            - init
            - --domain={{ include "smartgw.domain" . }}
            - --cluster={{ $settings.cluster }}
            - --id=$(SMARTGW_GATEWAY)
            # The pod keeps its name, but not its IP address.
            - --address=$(POD_NAME).{{ include "smartgw.gateways" . }}
            - --token-store=secret:{{ .Release.Name }}
            - --auto-join
            - --policy-dir=/policies
            {{- if .Values.multicluster.enabled }}
            - --peer-service=$(POD_NAME)
            {{- end }}
            {{- if .Values.multicluster.tokenSecret }}
            - --join-file=/join/token
            {{- end }}
            {{- range $key, $text := $shared }}
            - {{ printf "--set=%s=%s" $key $text | quote }}
            {{- end }}
            {{- range .Values.agent.apps }}
            - {{ printf "--agent-app=%s" . | quote }}
            {{- end }}
            {{- if and .Values.controller.enabled (not (has "*" .Values.agent.apps)) }}
            - --agent-app=svc.*
            {{- end }}
            {{- if include "smartgw.managedControllerToken" . }}
            - --controller-token
            {{- range values .Values.controller.tenants | uniq | sortAlpha }}
            - {{ printf "--controller-tenant=%s" . | quote }}
            {{- end }}
            {{- end }}
            {{- range .Values.agent.hostnames }}
            - {{ printf "--agent-hostname=%s" . | quote }}
            {{- end }}
          {{- else }}
          args: [serve, --json]
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # Pods in different clusters can have the same name, but machines cannot.
            - name: SMARTGW_GATEWAY
              value: {{ if and $embedded (ne $settings.cluster "main") }}{{ $settings.cluster }}-{{ end }}$(POD_NAME)
            - { name: SMARTGW_LISTEN__HTTP, value: "0.0.0.0:80{{ if $ipv6 }},[::]:80{{ end }}" }
            {{- if or $embedded .Values.https }}
            - { name: SMARTGW_LISTEN__HTTPS, value: "0.0.0.0:443{{ if $ipv6 }},[::]:443{{ end }}" }
            {{- end }}
            {{- if or $embedded .Values.peers }}
            - { name: SMARTGW_LISTEN__PEERS, value: "0.0.0.0:8443" }
            {{- end }}
            {{- if .Values.controller.enabled }}
            # The Service of each Gateway forwards to some of these ports.
            - { name: SMARTGW_LISTEN__POOL, value: "0.0.0.0:10000-{{ add 9999 .Values.controller.poolSize }}" }
            {{- end }}
            {{- if .Values.dns }}
            # A pod has a single IPv4 address, so responses always come from the queried address.
            - { name: SMARTGW_DNS__LISTEN, value: "0.0.0.0:53" }
            {{- end }}
            # For probes and metrics. All other endpoints require a token.
            - { name: SMARTGW_LISTEN__INTERNAL, value: "0.0.0.0:9080" }
            {{- if $embedded }}
            # A subdirectory, because the root of a volume belongs to another user.
            - { name: SMARTGW_DIR, value: /var/lib/smartgw/machine }
            {{- else }}
            - { name: SMARTGW_STATE__DIR, value: /var/lib/smartgw/state }
            {{- end }}
            {{- range $key, $text := $machine }}
            - name: SMARTGW_{{ upper $key | replace "." "__" }}
              value: {{ quote $text }}
            {{- end }}
            {{- with .Values.extraEnvs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range include "smartgw.ports" . | fromYamlArray }}
            - name: {{ .name }}
              containerPort: {{ .port }}
              protocol: {{ .protocol }}
              {{- if $.Values.hostPort.enabled }}
              hostPort: {{ .port }}
              {{- end }}
            {{- end }}
            - { name: internal, containerPort: 9080 }
          readinessProbe:
            httpGet: { path: /readyz, port: internal }
            periodSeconds: 3
          # A new gateway waits for its turn to join.
          startupProbe:
            httpGet: { path: /healthz, port: internal }
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: { path: /healthz, port: internal }
            failureThreshold: 6
            periodSeconds: 10
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "smartgw.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/smartgw }
            - { name: scratch, mountPath: /tmp }
            {{- if $embedded }}
            - { name: policies, mountPath: /policies, readOnly: true }
            {{- end }}
            {{- if .Values.multicluster.tokenSecret }}
            - { name: join, mountPath: /join, readOnly: true }
            {{- end }}
            {{- if .Values.keys }}
            - { name: keys, mountPath: /keys, readOnly: true }
            {{- end }}
            {{- if .Values.files }}
            - { name: files, mountPath: /files, readOnly: true }
            {{- end }}
      volumes:
        - name: scratch
          emptyDir: { medium: Memory, sizeLimit: 64Mi }
        {{- if $embedded }}
        - name: policies
          secret: { secretName: {{ .Release.Name }}-policies }
        {{- end }}
        {{- with .Values.multicluster.tokenSecret }}
        # Optional, so that the Secret can be deleted once its token has been used.
        - name: join
          secret: { secretName: {{ quote . }}, optional: true }
        {{- end }}
        {{- if not .Values.disk }}
        - name: state
          emptyDir: {}
        {{- end }}
        {{- if .Values.keys }}
        - name: keys
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: secret
          secret: { secretName: {{ .Values.keys }} }
        {{- end }}
        {{- if .Values.files }}
        - name: files
          configMap: { name: {{ .Values.files }} }
        {{- end }}
  {{- if .Values.disk }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.disk }} } }
  {{- end }}
{{- end }}

{{- define "smartgw.gatewayPod" }}
securityContext:
  # Otherwise, every start would make the keys group-readable, which the gateway rejects.
  fsGroupChangePolicy: OnRootMismatch
  # The gateway uses its own port numbers in redirects, probes and tunnel URLs, so it must
  # listen on the same ports as the Service.
  sysctls: [{ name: net.ipv4.ip_unprivileged_port_start, value: "53" }]
{{- end }}

{{- /* The gateways refuse a new base domain that would take a hostname away from an Ingress. */}}
{{- define "smartgw.checkAddedDomain" }}
{{- if . }}
  {{- range $ingress := (lookup "networking.k8s.io/v1" "Ingress" "" "").items }}
    {{- range .spec.rules }}
      {{- if hasSuffix (print "." $) (print "." .host) }}
        {{- fail (printf "The Ingress %s/%s already uses %s. Choose an unused domain, such as apps.%s." $ingress.metadata.namespace $ingress.metadata.name .host $) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

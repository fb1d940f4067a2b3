{{- $processes := .Values.settings.processes | default dict }}
{{- $unready := get $processes "shutdown_delay" | default 10 | ceil }}
{{- $drain := get $processes "drain_timeout" | default 20 | ceil }}
{{- $streams := dig "stream_drain_timeout" 300 $processes | ceil }}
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
  # Each knows its hosts from NATS, and needs no other gateway.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      # A Service named smartgw would add SMARTGW_PORT, and the gateway refuses unknown variables.
      enableServiceLinks: false
      # More than processes.shutdown_delay and the longer of drain_timeout and stream_drain_timeout together.
      terminationGracePeriodSeconds: {{ add $unready (max $drain $streams) 15 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Else each start would open the key on the disk to the group, and the gateway refuses that.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
        # Redirects, probes and hosts that dial get the gateway's ports. So they are the Service's.
        sysctls: [{ name: net.ipv4.ip_unprivileged_port_start, value: "53" }]
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if gt (int .Values.replicas) 1 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      {{- end }}
      {{- if .Values.keys }}
      initContainers:
        # Files of a Secret can be read by a group, and the gateway refuses such keys.
        - name: keys
          image: {{ .Values.image }}
          command: [python, -c]
          args:
            - |
              import glob, os, shutil
              os.umask(0o077)
              for key in glob.glob("/secret/*"):
                  shutil.copyfile(key, "/keys/" + os.path.basename(key))
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: keys, mountPath: /keys }
      {{- end }}
      containers:
        - name: gateway
          image: {{ .Values.image }}
          args: [serve, --json]
          env:
            - name: SMARTGW_GATEWAY
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: SMARTGW_LISTEN__HTTP, value: "0.0.0.0:80" }
            {{- if .Values.https }}
            - { name: SMARTGW_LISTEN__HTTPS, value: "0.0.0.0:443" }
            {{- end }}
            {{- if .Values.peers }}
            - { name: SMARTGW_LISTEN__PEERS, value: "0.0.0.0:8443" }
            {{- end }}
            {{- if .Values.dns }}
            # A pod has one such address, so answers leave from the one that was asked.
            - { name: SMARTGW_DNS__LISTEN, value: "0.0.0.0:53" }
            {{- end }}
            # For probes and scrapes. All but those need a token.
            - { name: SMARTGW_LISTEN__INTERNAL, value: "0.0.0.0:9080" }
            - { name: SMARTGW_STATE__DIR, value: /var/lib/smartgw/state }
            {{- range $name, $value := .Values.settings }}
            {{- if kindIs "map" $value }}
            {{- range $key, $inner := $value }}
            {{- if not (kindIs "invalid" $inner) }}
            - name: SMARTGW_{{ upper $name }}__{{ upper $key }}
              value: {{ kindIs "string" $inner | ternary $inner (toJson $inner) | quote }}
            {{- end }}
            {{- end }}
            {{- else }}
            - name: SMARTGW_{{ upper $name }}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
            {{- end }}
          ports:
            - { name: http, containerPort: 80 }
            {{- if .Values.https }}
            - { name: https, containerPort: 443 }
            {{- end }}
            {{- if .Values.peers }}
            - { name: peers, containerPort: 8443 }
            {{- end }}
            {{- if .Values.dns }}
            - { name: dns-udp, containerPort: 53, protocol: UDP }
            - { name: dns-tcp, containerPort: 53 }
            {{- end }}
            - { name: internal, containerPort: 9080 }
          readinessProbe:
            httpGet: { path: /readyz, port: internal }
            periodSeconds: 3
          livenessProbe:
            httpGet: { path: /healthz, port: internal }
            initialDelaySeconds: 30
            periodSeconds: 10
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/smartgw }
            - { name: scratch, mountPath: /tmp }
            {{- if .Values.keys }}
            - { name: keys, mountPath: /keys, readOnly: true }
            {{- end }}
            {{- if .Values.files }}
            - { name: files, mountPath: /files, readOnly: true }
            {{- end }}
      volumes:
        - name: scratch
          emptyDir: { medium: Memory, sizeLimit: 64Mi }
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
        resources: { requests: { storage: {{ .Values.disk }} } }
  {{- end }}

# A service that runs as instances: pods without a volume, an id or a vote.
{{- $hasLibraryProbes := and .Values.libraryProbes (eq .Values.protocol "http") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings-service.labels" . | nindent 4 }}
spec:
  {{- if not .Values.keda.service }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  # A program that ends at its start must not replace the old pods, even if it has no probe.
  minReadySeconds: 10
  strategy:
    # An old pod stops only after a new pod is ready.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  template:
    metadata:
      annotations: {{ toJson .Values.podAnnotations }}
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}
        app.kubernetes.io/version: {{ quote .Values.version }}
        {{- include "tidings-service.podLabels" . | nindent 8 }}
    spec:
      # Longer than preStop and node.drain_timeout together; after both, the instance ends within 2 s.
      terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds 20 }}
      {{- include "tidings-service.podSpec" . | nindent 6 }}
      affinity: {{ toJson .Values.affinity }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      containers:
        - name: service
          {{- include "tidings-service.container" . | nindent 10 }}
          command: {{ toJson .Values.command }}
          envFrom: {{ toJson .Values.envFrom }}
          env:
            # Kubernetes updates the file when the secret changes, so a rotation needs no restart.
            - {name: TIDINGS_CREDENTIAL_FILE, value: /run/secrets/tidings/credential}
            - name: TIDINGS_PROGRAM_VERSION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['app.kubernetes.io/version']"}}
            {{- if eq .Values.protocol "http" }}
            - {name: TIDINGS_CLIENT__SERVER, value: "{{ include "nodes.url" . }}"}
            {{- if .Values.nodes.caSecret }}
            - {name: TIDINGS_CLIENT__CA_FILE, value: /etc/tidings/ca.crt}
            {{- end }}
            - {name: PORT, value: "8080"}
            {{- if $hasLibraryProbes }}
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - {name: TIDINGS_HTTP__PORT, value: "8081"}
            {{- end }}
            {{- else }}
            # The headless service has the address of each node.
            - {name: TIDINGS_CONNECT, value: "{{ .Values.nodes.release }}.{{ include "nodes.namespace" . }}:7272"}
            # Probes, metrics and the program's own routes. None of them needs a token.
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - {name: TIDINGS_HTTP__PORT, value: "8080"}
            {{- end }}
            - {name: TIDINGS_NODE__DRAIN_TIMEOUT, value: "{{ int .Values.drainTimeoutSeconds }}s"}
            {{- range .Values.env }}
            {{- if eq .name "TIDINGS_NODE__DRAIN_TIMEOUT" }}
            {{- fail "set drainTimeoutSeconds instead of TIDINGS_NODE__DRAIN_TIMEOUT, so that the grace period follows" }}
            {{- end }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            {{- if $hasLibraryProbes }}
            - {name: probes, containerPort: 8081}
            {{- end }}
          {{- if eq .Values.protocol "instance" }}
          # HTTP answers once a node has admitted the instance. Without a node, the program exits after 30 s.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          {{- if or .Values.ready (eq .Values.protocol "instance") }}
          readinessProbe:
            httpGet: {path: {{ .Values.ready | default "/readyz" | quote }}, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- else if $hasLibraryProbes }}
          # There is no liveness probe, because it would kill a Python handler that holds the GIL for long.
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- end }}
          lifecycle:
            # Gives load balancers time to stop sending requests to this pod.
            preStop: {sleep: {seconds: 5}}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            # Not a subPath, which Kubernetes would never update.
            - {name: credential, mountPath: /run/secrets/tidings, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.nodes.caSecret }}
            - {name: nodes-ca, mountPath: /etc/tidings, readOnly: true}
            {{- end }}
            {{- range .Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: credential
          secret: {secretName: "{{ .Release.Name }}", defaultMode: 0440}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.nodes.caSecret }}
        - {name: nodes-ca, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- range .Values.volumes }}
        - {{ toJson . }}
        {{- end }}

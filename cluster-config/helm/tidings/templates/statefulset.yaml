{{- $ids := untilStep 1 (int (add1 .Values.nodeIdMax)) 1 -}}
{{- $scheme := include "tidings.scheme" . | upper -}}
{{- $firstNodes := "n1=NAME-1.NAME:7271,n2=NAME-2.NAME:7271,n3=NAME-3.NAME:7271" -}}
{{- if .Values.restore.url }}
{{- if ne (slice .Values.nodeIds 0 3 | join ",") "1,2,3" }}
{{- fail "a restored cluster is new, so nodeIds must begin with 1, 2, 3" }}
{{- end }}
{{- /* The other nodes join the restored one. */}}
{{- $firstNodes = "n1=NAME-1.NAME:7271" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  ordinals: {start: 1}
  # The first leader needs the vote of every node, so all must start at once.
  podManagementPolicy: Parallel
  # A ready node has caught up. This pause also lets clients and instances reconnect before the next node stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  template:
    metadata:
      annotations: {{ toJson .Values.podAnnotations }}
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}
        {{- include "tidings.podLabels" . | nindent 8 }}
    spec:
      # Longer than preStop and node.drain_timeout together; after both, the node ends within 2 s.
      terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds 20 }}
      {{- include "tidings.podSpec" . | nindent 6 }}
      affinity: {{ toJson .Values.affinity }}
      {{- if .Values.spreadBy }}
      # Each node on a machine of its own, as long as there are enough; never fewer than three machines.
      topologySpreadConstraints:
        - topologyKey: {{ .Values.spreadBy }}
          maxSkew: 1
          minDomains: 3
          nodeTaintsPolicy: Honor
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: {{ .Release.Name }}
      {{- end }}
      initContainers:
        {{- with .Values.restore.url }}
        - name: restore
          {{- include "tidings.container" $ | nindent 10 }}
          command:
            - sh
            - -c
            - {{ $.Files.Get "files/restore.sh" | toJson }}
            - restore
            - /data
            - {{ quote . }}
            - --cluster={{ required "a restore needs a new clusterId, such as $(openssl rand -hex 16)" $.Values.clusterId }}
            {{- with $.Values.restore.backup }}
            - --backup={{ int . }}
            {{- end }}
            {{- include "tidings.backupKeyFlag" $ | nindent 12 }}
          {{- include "tidings.backupEnv" $ | nindent 10 }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          resources: {{ toJson $.Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "tidings.backupMounts" $ | nindent 12 }}
        {{- end }}
        # A sidecar: the only container that sees the keys of all nodes. It opens no port.
        - name: certs
          {{- include "tidings.container" . | nindent 10 }}
          restartPolicy: Always
          command:
            - sh
            - -c
            - {{ .Files.Get "files/copy-certs.sh" | toJson }}
            - copy-certs
            - /all-certs
            - /certs
            - /etc/tidings/$(POD_NAME)
            - {{ quote .Values.clusterId }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          startupProbe:
            exec: {command: [sh, -c, "ls /certs/n*/tls.key"]}
            periodSeconds: 1
            failureThreshold: 300
          resources: {{ toJson .Values.certsResources }}
          volumeMounts:
            - {name: certs, mountPath: /certs}
            - {name: nodes, mountPath: /etc/tidings, readOnly: true}
            {{- range $ids }}
            - {name: "n{{ . }}", mountPath: "/all-certs/n{{ . }}", readOnly: true}
            {{- end }}
      containers:
        - name: tidings
          {{- include "tidings.container" . | nindent 10 }}
          command: {{ toJson .Values.command }}
          envFrom: {{ toJson .Values.envFrom }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TIDINGS_CONFIG, value: /etc/tidings/$(POD_NAME)}
            - {name: TIDINGS_NODE__DATA_DIR, value: /data}
            # The nodes that start together. Later nodes join by cluster.address.
            - name: TIDINGS_CLUSTER__NODES
              value: {{ replace "NAME" .Release.Name $firstNodes }}
            - {name: TIDINGS_CLUSTER__ADDRESS, value: "$(POD_NAME).{{ .Release.Name }}:7271"}
            - {name: TIDINGS_CLUSTER__CERTS, value: "/certs/{node}"}
            - {name: TIDINGS_INSTANCES__LISTEN, value: "0.0.0.0:7272"}
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - name: TIDINGS_HTTP__TOKEN
              valueFrom: {secretKeyRef: {name: "{{ .Release.Name }}-http", key: token}}
            {{- if .Values.tls.secretName }}
            - {name: TIDINGS_HTTP__TLS_CERT, value: /tls/tls.crt}
            - {name: TIDINGS_HTTP__TLS_KEY, value: /tls/tls.key}
            # For `kubectl exec`. The headless service answers even while no node is ready.
            - {name: TIDINGS_CLIENT__SERVER, value: "https://{{ .Release.Name }}.{{ .Release.Namespace }}:7270"}
            - {name: TIDINGS_CLIENT__CA_FILE, value: /tls/ca.crt}
            {{- end }}
            - {name: TIDINGS_NODE__DRAIN_TIMEOUT, value: "{{ int .Values.drainTimeoutSeconds }}s"}
            {{- range .Values.env }}
            {{- if eq .name "TIDINGS_NODE__DRAIN_TIMEOUT" }}
            {{- fail "set drainTimeoutSeconds instead of TIDINGS_NODE__DRAIN_TIMEOUT, so that the grace period follows" }}
            {{- end }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7270}
            - {name: cluster, containerPort: 7271}
            - {name: instances, containerPort: 7272}
          # HTTP answers as soon as the node has read its log, which can take minutes: 30 at most here.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # Gives load balancers time to stop sending requests to this pod.
            preStop: {sleep: {seconds: 5}}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: nodes, mountPath: /etc/tidings, readOnly: true}
            - {name: certs, mountPath: /certs, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- range .Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: nodes, configMap: {name: "{{ .Release.Name }}-nodes"}}
        - {name: certs, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        {{- with .Values.tls.secretName }}
        - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- if and .Values.restore.url .Values.backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ quote .Values.backup.keySecret }}, defaultMode: 0440}}
        {{- end }}
        {{- range $ids }}
        - name: n{{ . }}
          secret:
            secretName: {{ $.Release.Name }}-n{{ . }}
            optional: {{ gt . 3 }}
        {{- end }}
        {{- range .Values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "{{ .Values.storage }}"}}
        {{- with .Values.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}

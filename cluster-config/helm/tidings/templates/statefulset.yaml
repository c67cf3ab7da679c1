{{- $ids := untilStep 1 (int (add1 .Values.nodeIdMax)) 1 -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  ordinals: {start: 1}
  # The first leader needs the vote of every node, so all must start at once.
  podManagementPolicy: Parallel
  # An update gives each node time to catch up before it stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  template:
    metadata:
      annotations: {{ toJson .Values.podAnnotations }}
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}
    spec:
      # Longer than preStop and node.drain_timeout together; after both, the node ends within 2 s.
      terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds 20 }}
      # Otherwise variables about the service tidings-http look like settings, and the node refuses them.
      enableServiceLinks: false
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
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
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tidings
          image: {{ required "set image to an image that you have built" .Values.image | quote }}
          command: {{ toJson .Values.command }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TIDINGS_CONFIG, value: /etc/tidings/$(POD_NAME)}
            - {name: TIDINGS_NODE__DATA_DIR, value: /data}
            # The nodes that start together. Later nodes join by cluster.address.
            - name: TIDINGS_CLUSTER__NODES
              value: {{ replace "NAME" .Release.Name "n1=NAME-1.NAME:7271,n2=NAME-2.NAME:7271,n3=NAME-3.NAME:7271" }}
            - {name: TIDINGS_CLUSTER__ADDRESS, value: "$(POD_NAME).{{ .Release.Name }}:7271"}
            - {name: TIDINGS_CLUSTER__CERTS, value: "/certs/{node}"}
            - {name: TIDINGS_INSTANCES__LISTEN, value: "0.0.0.0:7272"}
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - name: TIDINGS_HTTP__TOKEN
              valueFrom: {secretKeyRef: {name: "{{ .Release.Name }}-http", key: token}}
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
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # Gives load balancers time to stop sending requests to this pod.
            preStop: {sleep: {seconds: 5}}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: nodes, mountPath: /etc/tidings, readOnly: true}
            # Certificates. Each node reads only its own.
            {{- range $ids }}
            - {name: "n{{ . }}", mountPath: "/certs/n{{ . }}", readOnly: true}
            {{- end }}
            {{- range .Values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: nodes, configMap: {name: "{{ .Release.Name }}-nodes"}}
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

# A service that runs as instances: pods without a volume, an id or a vote. docs/operations/kubernetes.md makes its secret.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: welcome
  labels: {app.kubernetes.io/name: welcome}
spec:
  # With welcome.keda.yaml, remove this line: otherwise each apply resets the number.
  replicas: 2
  strategy:
    # An old pod stops only after a new pod has joined its groups.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: welcome}
  template:
    metadata:
      labels: {app.kubernetes.io/name: welcome, app.kubernetes.io/version: 1.0.0}
    spec:
      # Longer than node.drain_timeout, after which the instance ends within 2 s.
      terminationGracePeriodSeconds: 30
      # Otherwise variables about the service tidings-http look like settings, and the program refuses them.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: welcome
          image: welcome:1.0.0
          command: [welcome]
          env:
            # The headless service has the address of each node. In another namespace: tidings.NAMESPACE:7272.
            - {name: TIDINGS_CONNECT, value: "tidings:7272"}
            # Kubernetes updates the file when the secret changes, so a rotation needs no restart.
            - {name: TIDINGS_CREDENTIAL_FILE, value: /run/secrets/tidings/credential}
            - name: TIDINGS_PROGRAM_VERSION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['app.kubernetes.io/version']"}}
            # Probes, metrics and the program's own routes. None of them needs a token.
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - {name: TIDINGS_HTTP__PORT, value: "8080"}
          ports:
            - {name: http, containerPort: 8080}
          # HTTP answers once a node has admitted the instance. Without a node, the program exits after 30 s.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          # No limit on CPU: a throttled instance can miss its member lease.
          resources:
            requests: {cpu: 100m, memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            # Not a subPath, which Kubernetes would never update.
            - {name: credential, mountPath: /run/secrets/tidings, readOnly: true}
      volumes:
        - name: credential
          secret: {secretName: welcome, defaultMode: 0440}

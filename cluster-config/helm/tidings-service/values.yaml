# Required. Your program's image.
image: ""
# Defaults to the image's own command.
command: []
# Your program's version, as shown by `tidings status`.
version: unknown
replicas: 2

# As in a project file: `instance` for Rust, and `http` for Python and TypeScript.
protocol: instance
# The readiness probe's path on port 8080. Defaults to /readyz for Rust programs.
ready: ""
# With `protocol: http`: let the Python or TypeScript library serve probes and metrics on port 8081.
libraryProbes: false

# The release of the `tidings` chart to connect to. The namespace defaults to this release's.
nodes:
  release: tidings
  namespace: ""
  # If the nodes use HTTPS: a secret in this namespace with their CA certificate in ca.crt.
  caSecret: ""

# A Service for the program's own routes on port 8080.
service:
  enabled: false
  type: ClusterIP
  port: 80
  annotations: {}

serviceMonitor:
  # Also creates the Service. With `protocol: http`, this requires libraryProbes.
  enabled: false
  interval: 30s
  # The labels that your Prometheus uses to select ServiceMonitors.
  labels: {}

networkPolicy:
  enabled: false
  # The NetworkPolicy peers that may reach the routes and metrics. Defaults to all pods in this namespace.
  clients: [{podSelector: {}}]

keda:
  # Name a service to have KEDA 2 autoscale the instances on its backlog.
  service: ""
  # The first instance creates the service. After that, a service without routes or tasks can scale to 0.
  replicasMin: 1
  replicasMax: 10
  # A value above the number of workers per instance allows a short queue.
  eventsPerInstance: 100

# Don't set a CPU limit: a throttled instance can miss its heartbeats.
resources:
  requests: {cpu: 100m, memory: 64Mi}

# Sets node.drain_timeout: how long a terminating pod waits for its handlers. Its grace period is 20 s longer.
drainTimeoutSeconds: 10

serviceAccount:
  create: false
  # Defaults to the release name if `create` is true, and to the namespace's default account otherwise.
  name: ""
  # For example, a cloud identity: `{eks.amazonaws.com/role-arn: ...}`.
  annotations: {}
  # Whether to mount a Kubernetes API token in the pods. tidings does not use it.
  automount: false

# The defaults meet the restricted Pod Security Standard. To remove a field, set it to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# These values are added to each pod, and use the standard Kubernetes syntax.
# For example, `env: [{name: TIDINGS_LOG__FORMAT, value: json}]` changes a setting.
env: []
envFrom: []
volumes: []
volumeMounts: []
imagePullPolicy: ""
imagePullSecrets: []
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

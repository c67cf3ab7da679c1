# Required. The image of your program.
image: ""
# By default, the command of the image runs.
command: []
# The version of your program, which `tidings status` shows.
version: unknown
replicas: 2

# As in a project file: `instance` for Rust, and `http` for Python and TypeScript.
protocol: instance
# The path of a readiness probe on port 8080. A program in Rust has /readyz by default.
ready: ""
# With `protocol: http`: let the Python or TypeScript library serve probes and metrics on port 8081.
libraryProbes: false

# The release of the chart `tidings`. By default, it is in the namespace of this release.
nodes:
  release: tidings
  namespace: ""
  # If the nodes use HTTPS: a secret in this namespace with their authority in ca.crt.
  caSecret: ""

# A Service for the program's own routes on port 8080.
service:
  enabled: false
  type: ClusterIP
  port: 80
  annotations: {}

serviceMonitor:
  # It also creates the Service. With `protocol: http`, it needs libraryProbes.
  enabled: false
  interval: 30s
  # The labels by which your Prometheus selects its ServiceMonitors.
  labels: {}

networkPolicy:
  enabled: false
  # Peers of a NetworkPolicy that may reach the routes and the metrics, by default all pods of this namespace.
  clients: [{podSelector: {}}]

keda:
  # If you name a service, KEDA 2 chooses the number of instances by its backlog.
  service: ""
  # The first instance creates the service. After that, 0 is possible for a service without routes or tasks.
  replicasMin: 1
  replicasMax: 10
  # A value above the number of workers in an instance tolerates a short queue.
  eventsPerInstance: 100

# Set no limit on CPU: a throttled instance can miss its heartbeats.
resources:
  requests: {cpu: 100m, memory: 64Mi}

# The setting node.drain_timeout: how long a pod that stops waits for its handlers. Its grace period is 20 s longer.
drainTimeoutSeconds: 10

serviceAccount:
  create: false
  # By default, the release's name if the account is created, and otherwise the namespace's default account.
  name: ""
  # For example, a cloud identity: `{eks.amazonaws.com/role-arn: ...}`.
  annotations: {}
  # Whether the pods get a token for the API of Kubernetes, which tidings does not use.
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

# These values are added to each pod, and have the form that Kubernetes gives them.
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

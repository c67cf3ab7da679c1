# Required. No image is published, so build one with packaging/Dockerfile.
image: ""
# You can also run your own program as the node.
command: [tidings, serve]

# Before you lower this number, remove the nodes with `tidings node remove`.
replicas: 3
# Each pod's node ID. IDs are never reused, so a pod that loses its volume needs a new one.
nodeIds: [1, 2, 3, 4, 5]
# Pods mount the certificates for all node IDs up to this one. Changing it restarts all pods, so raise it while they are healthy.
nodeIdMax: 6

# Each node's volume. Kubernetes does not let you change these two values later.
storage: 20Gi
storageClassName: ""

# Pods must spread across three different values of this label. To try the chart on one machine, set it to "".
spreadBy: kubernetes.io/hostname
# The memory limit is the node's memory budget, which sizes its caches and quotas. They reach their full sizes at 2Gi.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}
# The sidecar that copies each node's certificate.
certsResources:
  requests: {cpu: 10m, memory: 16Mi}

# Sets node.drain_timeout: how long a terminating pod waits for its handlers. Its grace period is 20 s longer.
drainTimeoutSeconds: 10

# The cluster ID, 32 hexadecimal digits. By default, it is derived from the certificate authority's public key.
# Set it for a restore, and before you rotate the CA's key. After that, never change it.
clusterId: ""

tls:
  # Turns on HTTPS. The secret holds ca.crt, tls.crt and tls.key for RELEASE.NAMESPACE and RELEASE-http.NAMESPACE.
  secretName: ""

backup:
  # Turns on scheduled backups, for example to s3://bucket/shop.
  url: ""
  schedule: "0 3 * * *"
  # How often erasures and revocations are saved, so that a restore does not undo them.
  exportSchedule: "*/5 * * * *"
  keep: 7
  # Bytes per second.
  rate: 64MiB
  # Turns on encryption. The secret's `key` entry holds the output of age-keygen. Restores use it too.
  keySecret: ""
  # The AWS_ variables for the bucket, also used for restores. With a cloud identity, AWS_REGION is enough.
  env: []
  envFrom: []
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}

restore:
  # Restores the first pod's empty volume from this location. Requires a new clusterId. Unset it once all nodes are ready.
  url: ""
  # The backup's number, as shown by `tidings backup ls`. Defaults to the newest complete backup.
  backup: 0

serviceMonitor:
  enabled: false
  # Required. The secret's `credential` entry holds a credential with the `metrics` role.
  credentialSecret: ""
  interval: 30s
  # The labels that your Prometheus uses to select ServiceMonitors.
  labels: {}

networkPolicy:
  # Restricts the cluster port to nodes, and the other ports to backups and these clients.
  enabled: false
  # NetworkPolicy peers. Defaults to all pods in this namespace. Add your services, Prometheus and KEDA.
  clients: [{podSelector: {}}]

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
  fsGroupChangePolicy: OnRootMismatch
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
priorityClassName: ""
podAnnotations: {}
podLabels: {}

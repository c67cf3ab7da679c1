# Required. No image is published, so build one with packaging/Dockerfile.
image: ""
# A program of your own can also be the node.
command: [tidings, serve]

# Before you lower this number, remove the nodes with `tidings node remove`.
replicas: 3
# The node that each pod runs. Ids are never reused, so a pod that has lost its volume needs a new id.
nodeIds: [1, 2, 3, 4, 5]
# The pods mount the certificates up to this id. A change restarts all pods, so raise it while they are healthy.
nodeIdMax: 6

# The volume of each node. Kubernetes refuses a later change of these two values.
storage: 20Gi
storageClassName: ""

# The pods need three different values of this label. For a trial on one machine, set it to "".
spreadBy: kubernetes.io/hostname
# The memory limit is the node's memory budget, which sizes its caches and quotas. They reach their full sizes at 2Gi.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}
# The sidecar that copies each node's certificate.
certsResources:
  requests: {cpu: 10m, memory: 16Mi}

# The setting node.drain_timeout: how long a pod that stops waits for its handlers. Its grace period is 20 s longer.
drainTimeoutSeconds: 10

# The cluster's id, 32 hexadecimal digits. By default, it follows from the public key of the certificate authority.
# Set it for a restore, and before the authority gets a new key. After that, never change it.
clusterId: ""

tls:
  # Turns on HTTPS. The secret has ca.crt, tls.crt and tls.key for the names RELEASE.NAMESPACE and RELEASE-http.NAMESPACE.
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
  # Turns on encryption. The secret's entry `key` has the output of age-keygen. A restore uses it too.
  keySecret: ""
  # The AWS_ variables for the bucket, which a restore uses too. With a cloud identity, AWS_REGION is enough.
  env: []
  envFrom: []
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}

restore:
  # Fills the first pod's empty volume from this location. It needs a new clusterId. Unset it once all nodes are ready.
  url: ""
  # The backup's number, as in `tidings backup ls`. By default, the newest complete backup.
  backup: 0

serviceMonitor:
  enabled: false
  # Required. The secret's entry `credential` has a credential with the role `viewer`.
  credentialSecret: ""
  interval: 30s
  # The labels by which your Prometheus selects its ServiceMonitors.
  labels: {}

networkPolicy:
  # Admits only nodes to the cluster port, and only backups and these clients to the other ports.
  enabled: false
  # Peers of a NetworkPolicy, by default all pods of this namespace. Add your services, Prometheus and KEDA.
  clients: [{podSelector: {}}]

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
  fsGroupChangePolicy: OnRootMismatch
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
priorityClassName: ""
podAnnotations: {}
podLabels: {}

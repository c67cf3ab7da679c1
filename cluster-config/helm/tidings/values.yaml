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
resources:
  requests: {cpu: 500m, memory: 512Mi}

# The setting node.drain_timeout: how long a pod that stops waits for its handlers. Its grace period is 20 s longer.
drainTimeoutSeconds: 10

# These values are added to each pod, and have the form that Kubernetes gives them.
# For example, `env: [{name: TIDINGS_LOG__FORMAT, value: json}]` changes a setting.
env: []
volumes: []
volumeMounts: []
imagePullSecrets: []
nodeSelector: {}
tolerations: []
podAnnotations: {}

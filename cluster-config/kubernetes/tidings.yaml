# Three nodes. Needs Kubernetes 1.30. docs/operations/kubernetes.md lists the secrets to make first.

# Gives each pod a name, such as tidings-1.tidings, under which the other nodes find it. The name
# tidings has the addresses of all pods, and service instances connect to each of them.
apiVersion: v1
kind: Service
metadata:
  name: tidings
  labels: {app.kubernetes.io/name: tidings}
spec:
  clusterIP: None
  # No node is ready before it has found the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tidings}
  ports:
    - {name: cluster, port: 7271}
    - {name: instances, port: 7272}
---
# For publishers and clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: tidings-http
  labels: {app.kubernetes.io/name: tidings}
spec:
  selector: {app.kubernetes.io/name: tidings}
  ports:
    - {name: http, port: 7270, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidings
  labels: {app.kubernetes.io/name: tidings}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tidings}
---
# Which node each pod runs. A pod that has lost its volume continues as a new node: ids are never reused.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidings-nodes
  labels: {app.kubernetes.io/name: tidings}
data:
  tidings-1: node.id = 1
  tidings-2: node.id = 2
  tidings-3: node.id = 3
  tidings-4: node.id = 4
  tidings-5: node.id = 5
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidings
  labels: {app.kubernetes.io/name: tidings}
spec:
  serviceName: tidings
  replicas: 3
  ordinals: {start: 1}
  # The first leader needs the vote of every node, so all must start at once.
  podManagementPolicy: Parallel
  # An update gives each node time to catch up before it stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: tidings}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tidings}
    spec:
      # Longer than preStop and node.drain_timeout together; after both, the node ends within 2 s.
      terminationGracePeriodSeconds: 30
      # Otherwise variables about the service tidings-http look like settings, and the node refuses them.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Each node on a machine of its own, as long as there are enough; never fewer than three machines.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          minDomains: 3
          nodeTaintsPolicy: Honor
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: tidings}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tidings
          # Yours, with your own program or with `tidings serve`.
          image: tidings
          command: [tidings, serve]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TIDINGS_CONFIG, value: /etc/tidings/$(POD_NAME)}
            - {name: TIDINGS_NODE__DATA_DIR, value: /data}
            # The nodes that start together. Leave it when you add nodes: they join by cluster.address.
            - name: TIDINGS_CLUSTER__NODES
              value: n1=tidings-1.tidings:7271,n2=tidings-2.tidings:7271,n3=tidings-3.tidings:7271
            - {name: TIDINGS_CLUSTER__ADDRESS, value: "$(POD_NAME).tidings:7271"}
            - {name: TIDINGS_CLUSTER__CERTS, value: "/certs/{node}"}
            - {name: TIDINGS_INSTANCES__LISTEN, value: "0.0.0.0:7272"}
            - {name: TIDINGS_HTTP__ADDRESS, value: 0.0.0.0}
            - name: TIDINGS_HTTP__TOKEN
              valueFrom: {secretKeyRef: {name: tidings-http, key: token}}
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
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: nodes, mountPath: /etc/tidings, readOnly: true}
            # Certificates. Each node reads only its own.
            - {name: n1, mountPath: /certs/n1, readOnly: true}
            - {name: n2, mountPath: /certs/n2, readOnly: true}
            - {name: n3, mountPath: /certs/n3, readOnly: true}
            - {name: n4, mountPath: /certs/n4, readOnly: true}
            - {name: n5, mountPath: /certs/n5, readOnly: true}
            - {name: n6, mountPath: /certs/n6, readOnly: true}
      volumes:
        - {name: nodes, configMap: {name: tidings-nodes}}
        - {name: n1, secret: {secretName: tidings-n1}}
        - {name: n2, secret: {secretName: tidings-n2}}
        - {name: n3, secret: {secretName: tidings-n3}}
        - {name: n4, secret: {secretName: tidings-n4, optional: true}}
        - {name: n5, secret: {secretName: tidings-n5, optional: true}}
        - {name: n6, secret: {secretName: tidings-n6, optional: true}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}

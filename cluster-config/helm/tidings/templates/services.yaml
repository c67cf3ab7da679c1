# Gives each pod a name, such as tidings-1.tidings, under which the other nodes find it. The name
# tidings has the addresses of all pods, and service instances connect to each of them.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # No node is ready before it has found the others.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: http, port: 7270}
    - {name: cluster, port: 7271}
    - {name: instances, port: 7272}
---
# For publishers and clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-http
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
spec:
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: http, port: 7270, targetPort: http}

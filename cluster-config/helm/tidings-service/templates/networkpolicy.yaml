{{- if .Values.networkPolicy.enabled }}
# An instance opens its connections to the nodes itself, so only its own routes and its metrics need a rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings-service.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.clients }}
  ingress:
    - from: {{ toJson . }}
      ports: [{port: 8080}, {port: 8081}]
  {{- end }}
{{- end }}

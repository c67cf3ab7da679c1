{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: {{ quote .Release.Name }}}}
      ports: [{port: 7270}, {port: 7271}, {port: 7272}]
    # The backups keep this list from being empty, which would admit everybody.
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: "{{ .Release.Name }}-backup"}}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
      ports: [{port: 7270}, {port: 7272}]
{{- end }}

{{- if .Values.serviceMonitor.enabled }}
# Needs the Prometheus Operator.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Only the headless service lists the nodes that are not ready.
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: http
      scheme: {{ include "tidings.scheme" . }}
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        credentials:
          name: {{ required "set serviceMonitor.credentialSecret to a secret that holds a credential with the metrics role" .Values.serviceMonitor.credentialSecret }}
          key: credential
      {{- with .Values.tls.secretName }}
      tlsConfig:
        serverName: {{ $.Release.Name }}.{{ $.Release.Namespace }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
      {{- end }}
      # The alert rules expect this job, and nodes that differ only in the label `instance`.
      relabelings:
        - {sourceLabels: [pod], targetLabel: instance}
        - {action: labeldrop, regex: pod|service}
        - {targetLabel: job, replacement: tidings}
{{- end }}

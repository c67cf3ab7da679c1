{{- if .Values.serviceMonitor.enabled }}
{{- if and (eq .Values.protocol "http") (not .Values.libraryProbes) }}
{{- fail "serviceMonitor needs libraryProbes, because the library serves no metrics without it" }}
{{- end }}
# Needs the Prometheus Operator.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings-service.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  endpoints:
    - port: {{ if eq .Values.protocol "http" }}probes{{ else }}http{{ end }}
      interval: {{ .Values.serviceMonitor.interval }}
      # The metrics have a label `service` of their own.
      relabelings: [{action: labeldrop, regex: service}]
{{- end }}

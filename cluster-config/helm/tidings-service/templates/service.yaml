{{- if or .Values.service.enabled .Values.serviceMonitor.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  annotations: {{ toJson .Values.service.annotations }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings-service.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: http, port: {{ int .Values.service.port }}, targetPort: http}
    {{- if and .Values.serviceMonitor.enabled (eq .Values.protocol "http") }}
    - {name: probes, port: 8081, targetPort: probes}
    {{- end }}
{{- end }}

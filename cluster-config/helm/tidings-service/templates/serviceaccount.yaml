{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "tidings-service.serviceAccountName" . }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings-service.labels" . | nindent 4 }}
{{- end }}

{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "tidings.serviceAccountName" . }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
{{- end }}

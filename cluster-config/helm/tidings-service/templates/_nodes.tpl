{{- define "nodes.namespace" }}{{ .Values.nodes.namespace | default .Release.Namespace }}{{ end }}
{{- define "nodes.url" }}{{ if .Values.nodes.caSecret }}https{{ else }}http{{ end }}://{{ .Values.nodes.release }}-http.{{ include "nodes.namespace" . }}:7270{{ end }}

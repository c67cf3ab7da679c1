{{- define "nodes.namespace" }}{{ .Values.nodes.namespace | default .Release.Namespace }}{{ end }}
{{- define "nodes.url" }}http://{{ .Values.nodes.release }}-http.{{ include "nodes.namespace" . }}:7270{{ end }}

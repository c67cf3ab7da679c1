{{- define "tidings.labels" -}}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "tidings.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default (ternary .Release.Name "default" .Values.serviceAccount.create) }}
{{- end }}

{{/* The labels of `podLabels`. The selector's label is not among them, because a pod would leave its release. */}}
{{- define "tidings.podLabels" -}}
{{- if hasKey .Values.podLabels "app.kubernetes.io/name" }}
{{- fail "podLabels must not set app.kubernetes.io/name, which selects the pods" }}
{{- end }}
{{- toYaml (merge (dict) .Values.podLabels (dict "app.kubernetes.io/instance" .Release.Name)) }}
{{- end }}

{{/* The fields that all pods of this chart share. */}}
{{- define "tidings.podSpec" -}}
# Otherwise variables about the service tidings-http look like settings, and the program rejects them.
enableServiceLinks: false
serviceAccountName: {{ include "tidings.serviceAccountName" . }}
automountServiceAccountToken: {{ .Values.serviceAccount.automount }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{/* The fields that all containers of this chart share. */}}
{{- define "tidings.container" -}}
image: {{ required "set image to an image that you have built" .Values.image | quote }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{- define "tidings.scheme" }}{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}{{ end }}

{{/* The variables with which a command in a pod of its own reaches the nodes and the bucket. */}}
{{- define "tidings.backupEnv" -}}
envFrom: {{ toJson .Values.backup.envFrom }}
env:
  - {name: TIDINGS_CLIENT__SERVER, value: "{{ include "tidings.scheme" . }}://{{ .Release.Name }}-http.{{ .Release.Namespace }}:7270"}
  - name: TIDINGS_CLIENT__TOKEN
    valueFrom: {secretKeyRef: {name: "{{ .Release.Name }}-http", key: token}}
  {{- if .Values.tls.secretName }}
  - {name: TIDINGS_CLIENT__CA_FILE, value: /tls/ca.crt}
  {{- end }}
  {{- range .Values.backup.env }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "tidings.backupMounts" -}}
{{- if .Values.tls.secretName }}
- {name: tls, mountPath: /tls, readOnly: true}
{{- end }}
{{- if .Values.backup.keySecret }}
- {name: backup-key, mountPath: /run/secrets/backup, readOnly: true}
{{- end }}
{{- end }}

{{- define "tidings.backupKeyFlag" -}}
{{- if .Values.backup.keySecret }}
- --key-file=/run/secrets/backup/key
{{- end }}
{{- end }}

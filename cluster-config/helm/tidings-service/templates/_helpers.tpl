{{- define "tidings-service.labels" -}}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- define "tidings-service.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default (ternary .Release.Name "default" .Values.serviceAccount.create) }}
{{- end }}

{{/* The labels of `podLabels`. The selector's label is not among them, because a pod would leave its release. */}}
{{- define "tidings-service.podLabels" -}}
{{- if hasKey .Values.podLabels "app.kubernetes.io/name" }}
{{- fail "podLabels must not set app.kubernetes.io/name, which selects the pods" }}
{{- end }}
{{- toYaml (merge (dict) .Values.podLabels (dict "app.kubernetes.io/instance" .Release.Name)) }}
{{- end }}

{{/* The fields that all pods of this chart share. */}}
{{- define "tidings-service.podSpec" -}}
# Otherwise variables about the service tidings-http look like settings, and the program rejects them.
enableServiceLinks: false
serviceAccountName: {{ include "tidings-service.serviceAccountName" . }}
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
{{- define "tidings-service.container" -}}
image: {{ required "set image to an image that you have built" .Values.image | quote }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{- with .Values.backup }}
{{- if .url }}
{{- if eq .url $.Values.restore.url }}
{{- fail "backup.url must differ from restore.url, because a restored cluster needs a new location" }}
{{- end }}
{{- $backup := dict "schedule" .schedule "command" (list "backup" .url (printf "--keep=%d" (int .keep)) (printf "--rate=%s" .rate)) }}
{{- $export := dict "schedule" .exportSchedule "command" (list "backup" "export" .url) }}
{{- range $name, $job := dict "backup" $backup "export" $export }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels:
    app.kubernetes.io/name: {{ $.Release.Name }}-backup
    {{- include "tidings.labels" $ | nindent 4 }}
spec:
  schedule: {{ quote $job.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The pauses between these attempts outlast the lock of an attempt that was killed.
      backoffLimit: 6
      template:
        metadata:
          annotations: {{ toJson $.Values.backup.podAnnotations }}
          labels:
            app.kubernetes.io/name: {{ $.Release.Name }}-backup
            {{- include "tidings.podLabels" $ | nindent 12 }}
        spec:
          {{- include "tidings.podSpec" $ | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: {{ $name }}
              {{- include "tidings.container" $ | nindent 14 }}
              command:
                - tidings
                {{- toYaml $job.command | nindent 16 }}
                {{- include "tidings.backupKeyFlag" $ | nindent 16 }}
              {{- include "tidings.backupEnv" $ | nindent 14 }}
              resources: {{ toJson $.Values.backup.resources }}
              {{- with include "tidings.backupMounts" $ }}
              volumeMounts: {{- . | nindent 16 }}
              {{- end }}
          {{- if or $.Values.tls.secretName $.Values.backup.keySecret }}
          volumes:
            {{- with $.Values.tls.secretName }}
            - {name: tls, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
            {{- end }}
            {{- with $.Values.backup.keySecret }}
            - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
            {{- end }}
          {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if .Values.keda.service }}
# Scales the instances by the backlog of their service. Needs KEDA 2.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ .Release.Name }}
spec:
  # A credential may read its own services, so KEDA does not need the operator's token.
  secretTargetRef:
    - {parameter: token, name: "{{ .Release.Name }}", key: credential}
    {{- with .Values.nodes.caSecret }}
    - {parameter: ca, name: {{ quote . }}, key: ca.crt}
    {{- end }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ .Release.Name }}
spec:
  scaleTargetRef: {name: "{{ .Release.Name }}"}
  minReplicaCount: {{ .Values.keda.replicasMin }}
  maxReplicaCount: {{ .Values.keda.replicasMax }}
  pollingInterval: 10
  triggers:
    - type: metrics-api
      authenticationRef: {name: "{{ .Release.Name }}"}
      metadata:
        url: {{ include "nodes.url" . }}/v1/services/{{ .Values.keda.service }}
        authMode: bearer
        valueLocation: backlog.runnable
        targetValue: {{ .Values.keda.eventsPerInstance | int | quote }}
{{- end }}

# Which node each pod runs. A pod that has lost its volume continues as a new node: ids are never reused.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-nodes
  labels:
    app.kubernetes.io/name: {{ .Release.Name }}
    {{- include "tidings.labels" . | nindent 4 }}
data:
  {{- if lt (len .Values.nodeIds) (int .Values.replicas) }}
  {{- fail "nodeIds needs an id for each of the replicas" }}
  {{- end }}
  {{- range $index, $id := .Values.nodeIds }}
  {{- if gt (int $id) (int $.Values.nodeIdMax) }}
  {{- fail (printf "node %v would have no certificate; raise nodeIdMax" $id) }}
  {{- end }}
  {{ $.Release.Name }}-{{ add1 $index }}: node.id = {{ $id }}
  {{- end }}

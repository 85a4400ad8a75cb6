{{- if and (include "cairn.monitored" .) (dig "grafana" "enabled" true (.Values.monitoring | default dict)) }}
{{- $labels := dig "grafana" "labels" (dict "grafana_dashboard" "1") .Values.monitoring }}
# Grafana's dashboard sidecar finds this ConfigMap by its label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-grafana
  namespace: {{ dig "grafana" "namespace" "" .Values.monitoring | default .Release.Namespace | quote }}
  labels:
    {{- toYaml (merge (dict) $labels (include "cairn.labels" . | fromYaml)) | nindent 4 }}
data:
  cairn.json: |
    {{- .Files.Get "files/grafana.json" | nindent 4 }}
{{- end }}

{{- if include "cairn.monitoredWith" (dict "root" $ "value" "prometheusRule" "kind" "PrometheusRule") }}
{{- $docs := dig "prometheusRule" "docsUrl" "" .Values.monitoring | default "docs" | trimSuffix "/" }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cairn
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge (dict) (.Values.monitoring.labels | default dict) (include "cairn.labels" . | fromYaml)) | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | replace "runbook_url: docs/" (printf "runbook_url: %s/" $docs) | nindent 2 }}
{{- end }}

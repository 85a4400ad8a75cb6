{{/* Whether monitoring is on: "true" or nothing. --reuse-values may lack the block, or any part of it. */}}
{{- define "cairn.monitored" -}}
{{- if dig "enabled" false (.Values.monitoring | default dict) }}true{{ end }}
{{- end }}

{{/* Whether to create an object of the Prometheus Operator: (dict "root" $ "value" NAME "kind" KIND), "true" or nothing. */}}
{{- define "cairn.monitoredWith" -}}
{{- if include "cairn.monitored" .root }}
{{- $asked := dig .value "enabled" nil .root.Values.monitoring }}
{{- include "cairn.served" (dict "root" .root "asked" $asked "api" (printf "monitoring.coreos.com/v1/%s" .kind)) }}
{{- end }}
{{- end }}

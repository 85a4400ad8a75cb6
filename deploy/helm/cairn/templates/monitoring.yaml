{{- if include "cairn.monitored" . }}
{{- $values := .Values.monitoring }}
# The credential `viewer:prometheus`. The metadata members write it into this Secret, and renew it.
apiVersion: v1
kind: Secret
metadata:
  name: cairn-prometheus
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
{{- if .Values.networkPolicy.enabled }}
{{- /* Each OSD of a pod has its own port. Not all network plugins support a range. */}}
{{- $ports := 1 }}
{{- range .Values.osds }}
{{- $disks := 0 }}
{{- range .disks }}{{ $disks = add $disks (.count | default 1) }}{{ end }}
{{- $ports = max $ports $disks }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cairn-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range until (int $ports) }}
        - {protocol: TCP, port: {{ add 7490 . }}}
        {{- end }}
      {{- with dig "prometheusNamespace" "monitoring" $values }}
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ . | quote }}
      {{- end }}
{{- end }}
{{- if include "cairn.monitoredWith" (dict "root" $ "value" "podMonitor" "kind" "PodMonitor") }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cairn
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge (dict) ($values.labels | default dict) (include "cairn.labels" . | fromYaml)) | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  podMetricsEndpoints:
    - scheme: https
      interval: {{ dig "podMonitor" "interval" "15s" $values }}
      # The label `namespace` of a volume's series is that of its claim, not of Cairn's pod.
      honorLabels: true
      tlsConfig:
        serverName: metrics.cairn
        ca:
          secret: {name: cairn-prometheus, key: ca.pem}
        cert:
          secret: {name: cairn-prometheus, key: cert.pem}
        keySecret: {name: cairn-prometheus, key: key.pem}
      relabelings:
        # The ports of one pod need different names, so `port` cannot select those of the OSDs.
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_port_name], regex: "metrics(-[0-9]+)?"}
        - {action: replace, targetLabel: job, replacement: cairn}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
        - action: replace
          targetLabel: daemon
          sourceLabels: [__meta_kubernetes_pod_name, __meta_kubernetes_pod_container_name]
          separator: /
{{- end }}
{{- end }}

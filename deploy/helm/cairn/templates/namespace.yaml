{{- if .Values.createNamespace }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
    # The node pods create and mount block devices.
    pod-security.kubernetes.io/enforce: privileged
{{- end }}

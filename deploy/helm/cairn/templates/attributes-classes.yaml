{{- if include "cairn.hasAttributesClasses" . }}
{{- range .Values.volumeAttributesClasses.classes }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: {{ .name }}
  labels:
    {{- include "cairn.labels" $ | nindent 4 }}
{{ include "cairn.attributesClassFields" . }}
{{- end }}
{{- end }}

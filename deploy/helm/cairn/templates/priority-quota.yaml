{{- $classes := list .Values.priorityClasses.node .Values.priorityClasses.cluster | compact | uniq }}
{{- if and $classes (dig "quota" true .Values.priorityClasses) }}
# GKE admits a pod of a critical priority class only if a quota of its namespace covers that class. This one has no `hard`, so it
# limits nothing, and pods do not wait for the quota controller to count them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: cairn-critical-pods
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: {{ toJson $classes }}}
{{- end }}

# OSDs and attach daemons read their node's zone and rack from its labels, once, before they start.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-locate
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-locate" "account" "cairn-osd") }}
  - {kind: ServiceAccount, name: cairn-attach, namespace: {{ .Release.Namespace }}}

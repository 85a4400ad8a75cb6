# The metadata members keep the storage CA in the Secret cairn-ca, and its roots in the ConfigMap cairn-roots. Both outlive
# `helm uninstall`. Other pods get their role from the name of their ServiceAccount (docs/operating/security-kubernetes.md).
{{- range $i, $account := list "meta" "osd" "attach" "csi-node" "guard" }}
{{- if $i }}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-{{ $account }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "cairn.labels" $ | nindent 4 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-meta
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [cairn-ca, cairn-prometheus], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-roots], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-cluster], verbs: [get]}
  - {apiGroups: [monitoring.coreos.com], resources: [podmonitors], resourceNames: [cairn], verbs: [get, patch]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-meta
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-meta}
subjects:
  - {kind: ServiceAccount, name: cairn-meta, namespace: {{ .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-token-review
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-token-review" "account" "cairn-meta") }}
---
# A starting pod reads the roots from the API server: the kubelet may need a minute to mount a ConfigMap that is new.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-roots
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-roots, cairn-cluster], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-roots
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-roots}
subjects:
  {{- range list "osd" "attach" "csi-node" "csi-controller" "csi-snapshotter" "pool" }}
  - {kind: ServiceAccount, name: cairn-{{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}

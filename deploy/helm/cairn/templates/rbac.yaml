# The rights that each sidecar needs. None can read pods, or Secrets without `encryption.classSecrets`.
{{ include "cairn.account" (dict "root" $ "account" "cairn-csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-provisioner
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattachments], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}
  # The driver reports topology. Without both of these rights, the provisioner waits forever and creates no volume.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  # For claims that are restored from a snapshot.
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list]}
  {{- if get (.Values.encryption | default dict) "classSecrets" }}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  {{- end }}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-csi-provisioner" "account" "cairn-csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-attacher
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-csi-attacher" "account" "cairn-csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-resizer
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-csi-resizer" "account" "cairn-csi-controller") }}
{{- if include "cairn.sidecarEnabled" (dict "root" $ "name" "healthMonitor") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-health-monitor
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes, persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [get, list, watch, create, patch]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-csi-health-monitor" "account" "cairn-csi-controller") }}
{{- end }}

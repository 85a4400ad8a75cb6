{{- if include "cairn.served" (dict "root" $ "asked" .Values.snapshots.enabled "api" "snapshot.storage.k8s.io/v1") }}
{{- /* The exact version that the sidecar uses. If it is not served, the sidecar waits for it and takes no snapshots at all. */}}
{{- $groups := include "cairn.served" (dict "root" $ "asked" .Values.snapshots.groups "api" "groupsnapshot.storage.k8s.io/v1") }}
# Snapshots have their own CSI controller Deployment, which exists only if the cluster has the snapshot CRDs.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshots.className }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.cairn.dev
deletionPolicy: Delete
{{- if $groups }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.snapshots.groupClassName }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.cairn.dev
deletionPolicy: Delete
{{- end }}
---
{{ include "cairn.account" (dict "root" $ "account" "cairn-csi-snapshotter") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-snapshotter
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- if $groups }}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}
  {{- end }}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-csi-snapshotter" "account" "cairn-csi-snapshotter") }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-csi-snapshotter
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.csi.replicas }}
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "csi-snapshotter") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi-snapshotter
    spec:
      {{- include "cairn.controllerPod" (dict "root" $ "account" "cairn-csi-snapshotter" "part" "csi-snapshotter") | nindent 6 }}
      containers:
        {{- include "cairn.controller" . | nindent 8 }}
        - name: snapshotter
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.snapshotter }}
          args:
            {{- include "cairn.sidecar" . | nindent 12 }}
            {{- if $groups }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
          {{- include "cairn.sidecarRest" . | nindent 10 }}
{{- end }}

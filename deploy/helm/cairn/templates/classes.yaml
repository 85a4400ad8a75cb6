apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.cairn.dev
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass.name }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ .Values.storageClass.default | quote }}
allowVolumeExpansion: true
{{ include "cairn.storageClassFields" . }}

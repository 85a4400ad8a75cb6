# The CSI controller, with the stock sidecars that turn claims into CSI calls.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-csi-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.csi.replicas }}
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "csi-controller") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi-controller
    spec:
      {{- include "cairn.controllerPod" (dict "root" $ "account" "cairn-csi-controller" "part" "csi-controller") | nindent 6 }}
      {{- $context := . }}
      {{- if include "cairn.keySecret" . }}
      {{- $context = dict "Values" .Values "Release" .Release "Chart" .Chart "hasKeys" true }}
        {{- include "cairn.keyVolume" . | nindent 8 }}
      {{- end }}
      containers:
        {{- include "cairn.controller" $context | nindent 8 }}
        - name: provisioner
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.provisioner }}
          args:
            {{- include "cairn.sidecar" . | nindent 12 }}
            # Labels each volume with its claim.
            - --extra-create-metadata
            - --timeout=30s
          {{- include "cairn.sidecarRest" . | nindent 10 }}
        - name: attacher
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.attacher }}
          args:
            {{- include "cairn.sidecar" . | nindent 12 }}
            # Fencing the volume's previous node can take this long.
            - --timeout=60s
            # Attaching to a node that has returned is refused until its fence is lifted. The default backoff reaches 5 min.
            - --retry-interval-max=10s
          {{- include "cairn.sidecarRest" . | nindent 10 }}
        - name: resizer
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.resizer }}
          args:
            {{- include "cairn.sidecar" . | nindent 12 }}
            # Volumes grow while in use, so the resizer need not watch pods.
            - --handle-volume-inuse-error=false
          {{- include "cairn.sidecarRest" . | nindent 10 }}
        {{- if include "cairn.sidecarEnabled" (dict "root" $ "name" "healthMonitor") }}
        - name: health-monitor
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.healthMonitor }}
          args:
            {{- include "cairn.electedSidecar" . | nindent 12 }}
          {{- include "cairn.sidecarRest" . | nindent 10 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-csi-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "csi-controller") | nindent 6 }}

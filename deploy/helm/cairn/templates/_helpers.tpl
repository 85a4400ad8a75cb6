{{/* What every object carries. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/part-of: cairn
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* What selects the pods of one part: (dict "root" $ "part" "meta"). Never changes. */}}
{{- define "cairn.selector" -}}
app.kubernetes.io/part-of: cairn
app.kubernetes.io/component: {{ .part }}
{{- end }}

{{- define "cairn.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Beginning of every pod's spec. None of the daemons talks to the API server; who does says so itself. */}}
{{- define "cairn.pod" -}}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Every metadata member, by the name that a StatefulSet gives its pod. */}}
{{- define "cairn.members" -}}
{{- range $i := until (int .Values.meta.replicas) }}{{ if $i }},{{ end }}cairn-meta-{{ $i }}.cairn-meta:7400{{ end }}
{{- end }}

{{/* The cluster, for the daemons and for whoever runs `cairn` in a pod. */}}
{{- define "cairn.env" -}}
- name: CAIRN_META
  value: {{ include "cairn.members" . | quote }}
{{- end }}

{{/* For a pod whose daemons must know where its node stands: they find it in /place. */}}
{{- define "cairn.located" -}}
serviceAccountName: cairn-locate
initContainers:
  - name: locate
    {{- include "cairn.image" . | nindent 4 }}
    args: [locate, "$(NODE_NAME)", --into=/place]
    env:
      - name: NODE_NAME
        valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    securityContext:
      {{- include "cairn.unprivileged" . | nindent 6 }}
    volumeMounts:
      - {name: place, mountPath: /place}
{{- end }}

{{/* For a process that needs nothing of the machine. */}}
{{- define "cairn.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* What is the same for every container that asks the cluster for something, and ends. */}}
{{- define "cairn.jobRest" -}}
env:
  {{- include "cairn.env" . | nindent 2 }}
securityContext:
  {{- include "cairn.unprivileged" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 32Mi}
{{- end }}

{{/* What was asked for, or whether the cluster serves this API: (dict "root" $ "asked" VALUE "api" API), "true" or nothing. */}}
{{- define "cairn.served" -}}
{{- if kindIs "bool" .asked }}{{ if .asked }}true{{ end }}{{ else if .root.Capabilities.APIVersions.Has .api }}true{{ end }}
{{- end }}

{{/* Flags that all sidecars of the controller half know. */}}
{{- define "cairn.sidecar" -}}
- --csi-address=/csi/csi.sock
- --leader-election
- --kube-api-qps={{ .Values.csi.kubeApiQps }}
- --kube-api-burst={{ mul 2 .Values.csi.kubeApiQps }}
{{- end }}

{{/* The controller half itself, which every sidecar calls over a socket of the pod. It holds nothing, so there may be many. */}}
{{- define "cairn.controller" -}}
- name: csi
  {{- include "cairn.image" . | nindent 2 }}
  args: [csi, --mode=controller, --endpoint=/csi/csi.sock, --meta=$(CAIRN_META), "--metrics=127.0.0.1:7490"]
  env:
    {{- include "cairn.env" . | nindent 4 }}
  ports:
    - {name: healthz, containerPort: 9808}
  livenessProbe:
    httpGet: {path: /healthz, port: healthz}
    initialDelaySeconds: 10
    timeoutSeconds: 5
    failureThreshold: 5
  securityContext:
    {{- include "cairn.unprivileged" . | nindent 4 }}
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  volumeMounts:
    - {name: socket, mountPath: /csi}
- name: liveness-probe
  image: {{ .Values.csi.registry }}/{{ .Values.csi.images.livenessProbe }}
  args: [--csi-address=/csi/csi.sock, --health-port=9808]
  {{- include "cairn.sidecarRest" . | nindent 2 }}
{{- end }}

{{/* What is the same for every sidecar's container. */}}
{{- define "cairn.sidecarRest" -}}
securityContext:
  {{- include "cairn.unprivileged" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 32Mi}
volumeMounts:
  - {name: socket, mountPath: /csi}
{{- end }}

{{/* The pod of a controller half: (dict "root" $ "account" NAME "part" PART). Containers follow. */}}
{{- define "cairn.controllerPod" -}}
{{- include "cairn.pod" .root }}
serviceAccountName: {{ .account }}
priorityClassName: {{ .root.Values.priorityClasses.cluster }}
# One user for all, because the socket is open to its owner alone.
securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "cairn.selector" (dict "part" .part) | nindent 8 }}
volumes:
  - name: socket
    emptyDir: {}
{{- end }}

{{/* Rules bound to one ServiceAccount: (dict "root" $ "name" NAME "account" NAME). The rules follow. */}}
{{- define "cairn.binding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .name }}
  labels:
    {{- include "cairn.labels" .root | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .account }}, namespace: {{ .root.Release.Namespace }}}
{{- end }}

{{/* An account that elects a leader among its pods, and nothing else yet: (dict "root" $ "account" NAME). */}}
{{- define "cairn.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .account }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "cairn.labels" .root | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .account }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "cairn.labels" .root | nindent 4 }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .account }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include "cairn.labels" .root | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .account }}}
subjects:
  - {kind: ServiceAccount, name: {{ .account }}, namespace: {{ .root.Release.Namespace }}}
{{- end }}

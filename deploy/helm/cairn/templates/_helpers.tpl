{{/* Labels of every object. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/part-of: cairn
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Selector labels of one component: (dict "root" $ "part" "meta"). They must never change. */}}
{{- define "cairn.selector" -}}
app.kubernetes.io/part-of: cairn
app.kubernetes.io/component: {{ .part }}
{{- end }}

{{- define "cairn.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Common fields of every pod spec. */}}
{{- define "cairn.pod" -}}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The address of every metadata member, by its StatefulSet pod name. */}}
{{- define "cairn.members" -}}
{{- range $i := until (int .Values.meta.replicas) }}{{ if $i }},{{ end }}cairn-meta-{{ $i }}.cairn-meta:7400{{ end }}
{{- end }}

{{/* Where the daemons and the CLI find the metadata service: each member, then the Service in meta-clients.yaml. */}}
{{- define "cairn.env" -}}
- name: CAIRN_META
  value: "{{ include "cairn.members" . }},cairn-meta-clients:7400"
{{- end }}

{{/* The init containers of a pod whose daemons read their node's zone and rack from /place: (dict "root" $ "role" ROLE). */}}
{{- define "cairn.located" -}}
initContainers:
  - name: locate
    {{- include "cairn.image" .root | nindent 4 }}
    args: [locate, "$(NODE_NAME)", --into=/place, --wait]
    env:
      - name: NODE_NAME
        valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    securityContext:
      {{- include "cairn.unprivileged" . | nindent 6 }}
    volumeMounts:
      - {name: place, mountPath: /place}
  {{- include "cairn.enrol" . | nindent 2 }}
{{- end }}

{{/* Security context of a container that needs no access to the host. */}}
{{- define "cairn.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Common fields of a container that runs one CLI command and exits. */}}
{{- define "cairn.jobRest" -}}
env:
  {{- include "cairn.env" . | nindent 2 }}
  - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
securityContext:
  {{- include "cairn.unprivileged" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 32Mi}
{{- end }}

{{/* The configured value, or else whether the cluster serves this API: (dict "root" $ "asked" VALUE "api" API), "true" or nothing. */}}
{{- define "cairn.served" -}}
{{- if kindIs "bool" .asked }}{{ if .asked }}true{{ end }}{{ else if .root.Capabilities.APIVersions.Has .api }}true{{ end }}
{{- end }}

{{/* Whether an optional sidecar is on: (dict "root" $ "name" NAME), "true" or nothing. --reuse-values may lack the block. */}}
{{- define "cairn.sidecarEnabled" -}}
{{- if dig "sidecars" .name false .root.Values.csi }}true{{ end }}
{{- end }}

{{/*
The controller's socket. The containers of a pod share /dev/shm. An emptyDir of any medium would make `kubectl drain`
ask for --delete-emptydir-data.
*/}}
{{- define "cairn.controllerSocket" -}}
/dev/shm/csi.sock
{{- end }}

{{/*
Flags for each sidecar that elects a leader. A standby notices the last renewal, and later the end of the 15 s lease, up to
2.2 retry periods late: with 2 s it leads at most 24 s after the leader was lost, with the default of 5 s after 37 s.
*/}}
{{- define "cairn.electedSidecar" -}}
- --csi-address={{ include "cairn.controllerSocket" . }}
- --leader-election
- --leader-election-retry-period=2s
{{- end }}

{{/* Flags of the provisioner, attacher, resizer and snapshotter. */}}
{{- define "cairn.sidecar" -}}
{{ include "cairn.electedSidecar" . }}
- --kube-api-qps={{ .Values.csi.kubeApiQps }}
- --kube-api-burst={{ mul 2 .Values.csi.kubeApiQps }}
{{- end }}

{{/* Ports and probes of a container that runs `cairn csi --health=0.0.0.0:9808`. The stock livenessprobe listens on 9809. */}}
{{- define "cairn.csiProbes" -}}
ports:
  - {name: healthz, containerPort: 9808}
  - {name: metrics, containerPort: 7490}
readinessProbe:
  httpGet: {path: /readyz, port: healthz}
  periodSeconds: 3
  timeoutSeconds: 5
livenessProbe:
  httpGet: {path: /healthz, port: {{ if include "cairn.sidecarEnabled" (dict "root" . "name" "livenessProbe") }}9809{{ else }}healthz{{ end }}}
  initialDelaySeconds: 10
  timeoutSeconds: 5
  failureThreshold: 5
{{- end }}

{{/* The name of the Secret that is the CSI driver's key file, or nothing. --reuse-values may lack the block. */}}
{{- define "cairn.keySecret" -}}
{{- get (.Values.encryption | default dict) "secretName" }}
{{- end }}

{{/* Its volume. It is optional, so that volumes without encryption work while the Secret is missing. */}}
{{- define "cairn.keyVolume" -}}
- name: keys
  secret: {secretName: {{ include "cairn.keySecret" . | quote }}, optional: true}
{{- end }}

{{/* The CSI controller, which the sidecars of its pod call. It is stateless, so any number may run.
`hasKeys` in the context mounts the volume `keys`. */}}
{{- define "cairn.controller" -}}
- name: csi
  {{- include "cairn.image" . | nindent 2 }}
  args:
    - csi
    - --mode=controller
    - --endpoint={{ include "cairn.controllerSocket" . }}
    - --meta=$(CAIRN_META)
    - --health=0.0.0.0:9808
    - --metrics=0.0.0.0:7490
    {{- if .hasKeys }}
    - --key-file=/etc/cairn/keys
    {{- end }}
  volumeMounts:
    {{- include "cairn.credentialsMounts" dict | nindent 4 }}
    {{- if .hasKeys }}
    - {name: keys, mountPath: /etc/cairn/keys, readOnly: true}
    {{- end }}
  env:
    {{- include "cairn.env" . | nindent 4 }}
    {{- include "cairn.credentialsEnv" dict | nindent 4 }}
  {{- include "cairn.csiProbes" . | nindent 2 }}
  securityContext:
    {{- include "cairn.unprivileged" . | nindent 4 }}
  resources:
    requests: {cpu: 10m, memory: 64Mi}
{{- if include "cairn.sidecarEnabled" (dict "root" . "name" "livenessProbe") }}
- name: liveness-probe
  image: {{ .Values.csi.registry }}/{{ .Values.csi.images.livenessProbe }}
  args: [--csi-address={{ include "cairn.controllerSocket" . }}, --health-port=9809]
  {{- include "cairn.sidecarRest" . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Common fields of every sidecar container. */}}
{{- define "cairn.sidecarRest" -}}
securityContext:
  {{- include "cairn.unprivileged" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 32Mi}
{{- end }}

{{/* The pod of a CSI controller: (dict "root" $ "account" NAME "part" PART). More volumes may follow. */}}
{{- define "cairn.controllerPod" -}}
{{- include "cairn.pod" .root }}
serviceAccountName: {{ .account }}
priorityClassName: {{ .root.Values.priorityClasses.cluster }}
# All containers run as one user, because only the socket's owner can open it.
securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
# Replace a replica on a lost node at once, not after the default 300 s: no volume moves without an attacher.
tolerations:
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
# Keep the standby on another node than the leader, also after a rollout, if another node can take it.
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    nodeTaintsPolicy: Honor
    matchLabelKeys: [pod-template-hash]
    labelSelector:
      matchLabels:
        {{- include "cairn.selector" (dict "part" .part) | nindent 8 }}
initContainers:
  {{- include "cairn.enrol" (dict "root" .root) | nindent 2 }}
volumes:
  {{- include "cairn.credentialsVolumes" dict | nindent 2 }}
{{- end }}

{{/* The fields of the StorageClass that Kubernetes does not let change. See replace-classes.yaml. */}}
{{- define "cairn.storageClassFields" -}}
provisioner: csi.cairn.dev
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
volumeBindingMode: Immediate
parameters:
  pool: {{ .Values.pool.name | quote }}
  csi.storage.k8s.io/fstype: {{ .Values.storageClass.fsType }}
  {{- with .Values.storageClass.encryption }}
  encryption: {{ . }}
  {{- end }}
  {{- with .Values.storageClass.parameters }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The same for one entry of volumeAttributesClasses.classes. */}}
{{- define "cairn.attributesClassFields" -}}
driverName: csi.cairn.dev
parameters:
  {{- toYaml .parameters | nindent 2 }}
{{- end }}

{{/* Whether the chart has VolumeAttributesClasses: "true" or nothing. */}}
{{- define "cairn.hasAttributesClasses" -}}
{{- include "cairn.served" (dict "root" . "asked" .Values.volumeAttributesClasses.enabled "api" "storage.k8s.io/v1/VolumeAttributesClass") }}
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

{{/* A ServiceAccount with only the rights for leader election: (dict "root" $ "account" NAME). */}}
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

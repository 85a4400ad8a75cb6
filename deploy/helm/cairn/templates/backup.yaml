{{- /* `helm upgrade --reuse-values` from a chart without backups has none of their values. */}}
{{- $values := .Values.backup | default dict }}
{{- if or $values.enabled $values.targets $values.policies }}
{{- $targets := list }}
{{- range $values.targets }}
{{- $target := omit . "keySecret" "credentialsSecret" "volume" }}
{{- if .volume }}{{ $_ := set $target "url" (printf "/targets/%s" .name) }}{{ end }}
{{- $targets = append $targets $target }}
{{- end }}
{{- $config := toYaml (dict "targets" $targets "policies" ($values.policies | default list)) }}
# The backup workers. One at a time runs the jobs of a target; all of them serve instant restores.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
data:
  backup.yaml: |
    {{- $config | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ $values.replicas | default (min 2 .Values.meta.replicas) }}
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "backup") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: backup
      annotations:
        # A worker reads its configuration when it starts.
        cairn.dev/config: {{ sha256sum $config }}
        {{- with $values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "cairn.controllerPod" (dict "root" $ "account" "cairn-backup" "part" "backup") | nindent 6 }}
        - {name: config, configMap: {name: cairn-backup}}
        {{- if include "cairn.keySecret" . }}
        {{- include "cairn.keyVolume" . | nindent 8 }}
        {{- end }}
        {{- with $values.scratchVolume }}
        - {{ toJson (merge (dict "name" "scratch") .) }}
        {{- end }}
        {{- /* Optional, so that a missing Secret fails only its own target, and health names the cause. */}}
        {{- range $i, $target := $values.targets }}
        - {name: keys-{{ $i }}, secret: {secretName: {{ quote .keySecret }}, optional: true}}
        {{- with .credentialsSecret }}
        - {name: credentials-{{ $i }}, secret: {secretName: {{ quote . }}, optional: true}}
        {{- end }}
        {{- with .volume }}
        - {{ toJson (merge (dict "name" (printf "target-%d" $i)) .) }}
        {{- end }}
        {{- end }}
      containers:
        - name: worker
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - backup-worker
            - --name=$(POD_NAME)
            - --meta=$(CAIRN_META)
            - --listen=0.0.0.0:7405
            - --advertise=$(POD_IP)
            - --insecure-listen
            - --metrics=0.0.0.0:7490
            - --config=/etc/cairn/config/backup.yaml
            - --secrets=/etc/cairn/targets
            - --scratch={{ if $values.scratchVolume }}/scratch{{ else }}/dev/shm{{ end }}
            - --parallel={{ $values.parallel | default 2 }}
            {{- if include "cairn.keySecret" . }}
            - --key-file=/etc/cairn/keys
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- include "cairn.env" . | nindent 12 }}
            {{- include "cairn.credentialsEnv" dict | nindent 12 }}
          volumeMounts:
            {{- include "cairn.credentialsMounts" dict | nindent 12 }}
            - {name: config, mountPath: /etc/cairn/config, readOnly: true}
            {{- if include "cairn.keySecret" . }}
            - {name: keys, mountPath: /etc/cairn/keys, readOnly: true}
            {{- end }}
            {{- if $values.scratchVolume }}
            - {name: scratch, mountPath: /scratch}
            {{- end }}
            {{- range $i, $target := $values.targets }}
            - {name: keys-{{ $i }}, mountPath: /etc/cairn/targets/{{ .name }}/keys, readOnly: true}
            {{- if .credentialsSecret }}
            - {name: credentials-{{ $i }}, mountPath: /etc/cairn/targets/{{ .name }}/credentials, readOnly: true}
            {{- end }}
            {{- if .volume }}
            - {name: target-{{ $i }}, mountPath: /targets/{{ .name }}}
            {{- end }}
            {{- end }}
          ports:
            - {name: reader, containerPort: 7405}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            tcpSocket: {port: reader}
            periodSeconds: 5
          securityContext:
            {{- include "cairn.unprivileged" . | nindent 12 }}
          resources:
            {{- toYaml ($values.resources | default dict) | nindent 12 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
  {{- with $values.serviceAccountAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-backup
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  # Policies select by the labels of claims, and each backup records its claim.
  - {apiGroups: [""], resources: [persistentvolumes, persistentvolumeclaims], verbs: [list]}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-backup" "account" "cairn-backup") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-backup-roots
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-roots}
subjects:
  - {kind: ServiceAccount, name: cairn-backup, namespace: {{ .Release.Namespace }}}
{{- if include "cairn.served" (dict "root" $ "asked" .Values.snapshots.enabled "api" "snapshot.storage.k8s.io/v1") }}
{{- range $values.targets }}
{{- if not .readOnly }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: cairn-backup-{{ .name }}
  labels:
    {{- include "cairn.labels" $ | nindent 4 }}
driver: csi.cairn.dev
# A backup must outlive its namespace. `kubectl cairn backup rm` deletes it.
deletionPolicy: Retain
parameters:
  backupTarget: {{ quote .name }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

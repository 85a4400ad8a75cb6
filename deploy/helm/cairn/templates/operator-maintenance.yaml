{{- /* Stands for a node's OSDs, whose own pods a drain skips. */}}
{{- define "cairn.guardPod" -}}
metadata:
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/component: guard
  annotations:
    # The autoscaler does not know this pod's owner. It still evicts through the budget.
    cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
spec:
  {{- include "cairn.pod" . | nindent 2 }}
  serviceAccountName: cairn-guard
  automountServiceAccountToken: false
  priorityClassName: {{ .Values.priorityClasses.node }}
  securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
  # Not NoSchedule: Karpenter does not evict a pod that tolerates its taint.
  tolerations:
    - {operator: Exists, effect: NoExecute}
  volumes:
    {{- include "cairn.credentialsVolumes" dict | nindent 4 }}
  # No init container waits for a certificate: a pending pod is evicted without regard to its budget.
  containers:
    - name: guard
      {{- include "cairn.image" . | nindent 6 }}
      args: [osd-guard, --meta=$(CAIRN_META), "--health=0.0.0.0:9808"]
      env:
        {{- include "cairn.env" . | nindent 8 }}
        {{- include "cairn.credentialsEnv" dict | nindent 8 }}
      volumeMounts:
        {{- include "cairn.credentialsMounts" dict | nindent 8 }}
      readinessProbe:
        httpGet: {path: /readyz, port: 9808}
        periodSeconds: 3
        timeoutSeconds: 5
        failureThreshold: 1
      securityContext:
        {{- include "cairn.unprivileged" . | nindent 8 }}
      resources:
        requests: {cpu: 1m, memory: 16Mi}
{{- end }}
{{- /* Reports which metadata members have their directory on a node. */}}
{{- define "cairn.scanPod" -}}
metadata:
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/component: scan
spec:
  {{- include "cairn.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  priorityClassName: {{ .Values.priorityClasses.cluster }}
  restartPolicy: Never
  securityContext:
    {{- include "cairn.hostPathAccess" . | nindent 4 }}
  tolerations:
    - {operator: Exists}
  containers:
    - name: scan
      {{- include "cairn.image" . | nindent 6 }}
      args: [meta-scan, /data, --into=/dev/termination-log]
      securityContext:
        {{- include "cairn.unprivileged" . | nindent 8 }}
      resources:
        requests: {cpu: 1m, memory: 16Mi}
      volumeMounts:
        - {name: data, mountPath: /data, readOnly: true}
  volumes:
    - name: data
      hostPath: {path: {{ .Values.dataDir }}/meta, type: DirectoryOrCreate}
{{- end }}
{{- $pods := dict }}
{{- if dig "drainProtection" true (.Values.operator | default dict) }}
{{- $_ := set $pods "guard.json" (include "cairn.guardPod" . | fromYaml | toJson) }}
{{- end }}
{{- if not .Values.meta.storageClassName }}
{{- $_ := set $pods "scan.json" (include "cairn.scanPod" . | fromYaml | toJson) }}
{{- end }}
# The pods that the operator starts on single nodes. This ConfigMap owns them and the budget `cairn-osd`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-maintenance
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
data:
  {{- toYaml $pods | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-maintenance
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create, patch, delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-maintenance], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-meta-nodes, cairn-osds-out], verbs: [get, update]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [cairn-meta], verbs: [get]}
  - {apiGroups: [apps], resources: [daemonsets, controllerrevisions], verbs: [list]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], resourceNames: [cairn-osd], verbs: [get, patch, delete]}
  # `create` cannot be restricted by name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-maintenance
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-maintenance}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: {{ .Release.Namespace }}}

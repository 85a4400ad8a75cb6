# The Job below creates the ConfigMap cairn-cluster once the cluster has bootstrapped. While it exists, no metadata
# member bootstraps another cluster. Like the members' directories, it outlives `helm uninstall`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-pool
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
data:
  mark.yaml: |
    apiVersion: v1
    kind: ConfigMap
    metadata: {name: cairn-cluster, namespace: {{ .Release.Namespace }}}
    data:
      CLUSTER: kubectl -n {{ .Release.Namespace }} delete configmap cairn-cluster
  # Uses the pod's ServiceAccount.
  kubeconfig: |
    apiVersion: v1
    kind: Config
    clusters:
      - name: here
        cluster:
          server: https://kubernetes.default.svc
          certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    users:
      - name: pod
        user: {tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token}
    contexts:
      - name: pod
        context: {cluster: here, user: pod}
    current-context: pod
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-pool
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-pool
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-cluster], verbs: [get, patch]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-pool
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-pool}
subjects:
  - {kind: ServiceAccount, name: cairn-pool, namespace: {{ .Release.Namespace }}}
---
# Creates the first pool as soon as there are enough OSDs. A Job is immutable, so its name has a hash of its whole spec.
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-pool-{{ include "cairn.poolJob" . | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
    app.kubernetes.io/component: pool
spec:
  {{- include "cairn.poolJob" . | nindent 2 }}

{{- define "cairn.poolJob" -}}
{{- $args := list "pool" "create" .Values.pool.name (printf "--size=%v" .Values.pool.size) (printf "--failure-domain=%s" .Values.pool.failureDomain) "--if-not-exists" "--wait" -}}
ttlSecondsAfterFinished: 3600
# What it waits for may take long.
backoffLimit: 1000000
template:
  metadata:
    labels:
      {{- include "cairn.labels" . | nindent 6 }}
      app.kubernetes.io/component: pool
  spec:
    {{- include "cairn.pod" . | nindent 4 }}
    serviceAccountName: cairn-pool
    restartPolicy: OnFailure
    securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
    volumes:
      - name: files
        configMap: {name: cairn-pool}
      {{- include "cairn.credentialsVolumes" dict | nindent 6 }}
    # Before there is a pool, so that no cluster without the mark has data.
    initContainers:
      {{- include "cairn.enrol" (dict "root" $ "confirm" true) | nindent 6 }}
      - name: begun
        {{- include "cairn.image" . | nindent 8 }}
        args: [status, --wait]
        {{- include "cairn.jobRest" . | nindent 8 }}
      - name: mark
        {{- include "cairn.image" . | nindent 8 }}
        args: [apply, --filename=/files/mark.yaml, --kubeconfig=/files/kubeconfig]
        {{- include "cairn.jobRest" . | nindent 8 }}
        volumeMounts:
          - {name: files, mountPath: /files}
    containers:
      - name: pool
        {{- include "cairn.image" . | nindent 8 }}
        args: {{ toJson $args }}
        {{- include "cairn.jobRest" . | nindent 8 }}
{{- end }}

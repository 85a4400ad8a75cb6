{{- /* `helm upgrade --reuse-values` from a chart without the operator has none of its values. */}}
{{- $values := .Values.operator | default dict }}
{{- $nodeRecovery := dig "nodeRecovery" true $values }}
{{- $restartPods := dig "restartPods" true $values }}
# The operator: node recovery, dead volumes, placement of metadata members, OSD disruptions. One replica leads.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ $values.replicas | default (min 2 .Values.meta.replicas) }}
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "operator") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: operator
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      serviceAccountName: cairn-operator
      priorityClassName: {{ .Values.priorityClasses.cluster }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        # If all replicas were on a lost node, a new one starts elsewhere at once.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      # On different nodes, as far as there are nodes that can take them.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              {{- include "cairn.selector" (dict "part" "operator") | nindent 14 }}
      volumes:
        {{- include "cairn.credentialsVolumes" dict | nindent 8 }}
      # No init container waits for a certificate: the metadata members cannot start before the operator.
      containers:
        - name: operator
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - operator
            - --namespace={{ .Release.Namespace }}
            - --leader-elect=$(POD_NAME)
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
            - --node-recovery={{ $nodeRecovery }}
            - --restart-pods={{ $restartPods }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "cairn.env" . | nindent 12 }}
            {{- include "cairn.credentialsEnv" dict | nindent 12 }}
          volumeMounts:
            {{- include "cairn.credentialsMounts" dict | nindent 12 }}
          ports:
            - {name: healthz, containerPort: 9808}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            {{- include "cairn.unprivileged" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
---
{{ include "cairn.account" (dict "root" $ "account" "cairn-operator") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-operator
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [get, create, patch]}
  {{- if or $nodeRecovery $restartPods }}
  - {apiGroups: [""], resources: [pods], verbs: [delete]}
  {{- end }}
  {{- if $nodeRecovery }}
  # To take a lost node's volumes out of its volumesInUse, and to mark its pods that have finalizers as failed.
  - {apiGroups: [""], resources: [nodes/status, pods/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [delete]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-operator-fences
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-operator-fences], verbs: [get, update]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-operator-fences
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-operator-fences}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: {{ .Release.Namespace }}}
---
{{ include "cairn.binding" (dict "root" $ "name" "cairn-operator" "account" "cairn-operator") }}

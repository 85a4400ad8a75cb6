# The metadata service. A member is identified by its pod's name. One that loses its directory gets the data from the
# others.
apiVersion: v1
kind: Service
metadata:
  name: cairn-meta
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "cairn.selector" (dict "part" "meta") | nindent 4 }}
  ports:
    - {name: meta, port: 7400}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn-meta
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  serviceName: cairn-meta
  replicas: {{ .Values.meta.replicas }}
  # A new cluster bootstraps once all of its members run.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "meta") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: meta
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      serviceAccountName: cairn-meta
      # The API server copies each of these fields into the other. A rollback to a chart without the account must remove both.
      serviceAccount: cairn-meta
      priorityClassName: {{ .Values.priorityClasses.cluster }}
      {{- if not .Values.meta.storageClassName }}
      securityContext:
        {{- include "cairn.hostPathAccess" . | nindent 8 }}
      {{- end }}
      {{- if not .Values.meta.storageClassName }}
      # The operator removes it, once it has sent the pod to the node that has the member's directory.
      schedulingGates:
        - name: cairn.dev/meta-placement
      {{- end }}
      {{- with .Values.meta.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        # A member waits for its node. If that node is deleted, the member is replaced on another.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
      # One member per node, if there are enough nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "cairn.selector" (dict "part" "meta") | nindent 14 }}
      initContainers:
        # Creates or reads the storage CA, and signs this member's certificates with it.
        - name: enrol
          {{- include "cairn.image" . | nindent 10 }}
          args: [pod-identity, member, --dir=/data/$(POD_NAME)]
          env:
            {{- include "cairn.memberEnv" . | nindent 12 }}
          securityContext:
            {{- include "cairn.unprivileged" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: meta
          {{- include "cairn.image" . | nindent 10 }}
          # `kubectl exec ... cairn upgrade finalize` writes its backup here. The root filesystem is read-only.
          workingDir: /data
          args:
            - meta
            - --dir=/data/$(POD_NAME)
            - --listen=0.0.0.0:7400
            - --advertise=$(POD_NAME).cairn-meta:7400
            - --peers={{ include "cairn.members" . }}
            - --credentials=$(CAIRN_POD_CREDENTIALS)/meta
            # For a cluster whose security is not enforced. No value tells that: an upgraded cluster keeps its mode.
            - --insecure-listen
            - --metrics=0.0.0.0:7490
          env:
            {{- include "cairn.memberEnv" . | nindent 12 }}
            # For the probe and for `kubectl exec`.
            - {name: CAIRN_CREDENTIALS, value: $(CAIRN_POD_CREDENTIALS)/admin}
            {{- include "cairn.env" . | nindent 12 }}
          ports:
            - {name: meta, containerPort: 7400}
            - {name: metrics, containerPort: 7490}
          # An upgrade stops the next member only once this one votes again.
          startupProbe:
            exec: {command: [cairn, ready, meta]}
            periodSeconds: 2
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: meta}
          livenessProbe:
            tcpSocket: {port: meta}
            failureThreshold: 6
          securityContext:
            {{- include "cairn.unprivileged" . | nindent 12 }}
          resources:
            {{- toYaml .Values.meta.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            # A new member checks here whether a cluster already exists.
            - {name: cluster, mountPath: /data/cluster, readOnly: true}
      volumes:
        # Exists once the cluster has bootstrapped: the pool Job creates it.
        - name: cluster
          configMap: {name: cairn-cluster, optional: true}
      {{- if not .Values.meta.storageClassName }}
        - name: data
          hostPath: {path: {{ .Values.dataDir }}/meta, type: DirectoryOrCreate}
      {{- else }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: {{ .Values.meta.storageClassName }}
        resources:
          requests: {storage: {{ .Values.meta.storage }}}
      {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-meta
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  {{- /* After a drain the node may be deleted, and a single member's directory with it. */}}
  maxUnavailable: {{ ternary 0 1 (and (eq (int .Values.meta.replicas) 1) (not .Values.meta.storageClassName) (dig "drainProtection" true (.Values.operator | default dict))) }}
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "meta") | nindent 6 }}

# Instead of snapshots.yaml, for a cluster that also serves groupsnapshot.storage.k8s.io/v1. Made from deploy/helm/cairn by `cargo xtask chart --write`.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-csi-snapshotter
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-snapshotter
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-snapshotter
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-snapshotter}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-snapshotter, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-csi-snapshotter
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-csi-snapshotter
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-csi-snapshotter}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-snapshotter, namespace: cairn}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-csi-snapshotter
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-snapshotter
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: csi-snapshotter
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-csi-snapshotter
      priorityClassName: system-cluster-critical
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
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: csi-snapshotter
      initContainers:
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)"]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-1.cairn-meta:7400,cairn-meta-2.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
      containers:
        - name: csi
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --mode=controller
            - --endpoint=/dev/shm/csi.sock
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-1.cairn-meta:7400,cairn-meta-2.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: healthz, containerPort: 9808}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 3
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/dev/shm/csi.sock
            - --leader-election
            - --leader-election-retry-period=2s
            - --kube-api-qps=100
            - --kube-api-burst=200
            - --feature-gates=CSIVolumeGroupSnapshot=true
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: cairn-group-snapshots
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.cairn.dev
deletionPolicy: Delete
---
# Snapshots have their own CSI controller Deployment, which exists only if the cluster has the snapshot CRDs.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: cairn-snapshots
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.cairn.dev
deletionPolicy: Delete

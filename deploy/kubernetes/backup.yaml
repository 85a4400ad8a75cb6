# Backup workers. Edit the target and the policy in the ConfigMap, and create the two Secrets. Made from deploy/helm/cairn by `cargo xtask chart --write`.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-backup
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# The backup workers. One at a time runs the jobs of a target; all of them serve instant restores.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-backup
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
data:
  backup.yaml: |
    policies:
    - allVolumes: true
      keep:
        daily: 7
        monthly: 6
        weekly: 4
      metadata: true
      name: nightly
      schedule: 30 2 * * *
      target: offsite
      timeZone: Europe/Berlin
    targets:
    - name: offsite
      region: eu-central-1
      url: s3://my-bucket/cairn
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-backup
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  # Policies select by the labels of claims, and each backup records its claim.
  - {apiGroups: [""], resources: [persistentvolumes, persistentvolumeclaims], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-backup
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-backup}
subjects:
  - {kind: ServiceAccount, name: cairn-backup, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-backup-roots
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-roots}
subjects:
  - {kind: ServiceAccount, name: cairn-backup, namespace: cairn}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-backup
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
      app.kubernetes.io/component: backup
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: backup
      annotations:
        # A worker reads its configuration when it starts.
        cairn.dev/config: f8d1541610eb8ae3413f6077bd103931d4bfd1d5ec1d6ac305a0e60a0a3d354a
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-backup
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
              app.kubernetes.io/component: backup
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
        - {name: config, configMap: {name: cairn-backup}}
        - {name: keys-0, secret: {secretName: "offsite-key", optional: true}}
        - {name: credentials-0, secret: {secretName: "offsite-credentials", optional: true}}
      containers:
        - name: worker
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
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
            - --scratch=/dev/shm
            - --parallel=2
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-1.cairn-meta:7400,cairn-meta-2.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: config, mountPath: /etc/cairn/config, readOnly: true}
            - {name: keys-0, mountPath: /etc/cairn/targets/offsite/keys, readOnly: true}
            - {name: credentials-0, mountPath: /etc/cairn/targets/offsite/credentials, readOnly: true}
          ports:
            - {name: reader, containerPort: 7405}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            tcpSocket: {port: reader}
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests:
              cpu: 50m
              memory: 256Mi

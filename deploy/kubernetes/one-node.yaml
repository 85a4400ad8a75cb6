# Cairn on one node, to try it. Made from deploy/helm/cairn by `cargo xtask chart --write`.
---
apiVersion: v1
kind: Namespace
metadata:
  name: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    # The node's half makes and mounts block devices.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cairn
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-controller
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: meta
---
# OSDs and attach daemons read their node's zone and rack from its labels, once, before they start.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-locate
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# What each sidecar needs of the API, and no more: no Secrets, because no call of the driver takes any; no pods.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# What the Job below says of the cluster once it has begun. While there is that ConfigMap no metadata member begins another
# one, wherever it comes up. It is not the chart's, and stays when that is removed, as the members' directories do.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
data:
  mark.yaml: |
    apiVersion: v1
    kind: ConfigMap
    metadata: {name: cairn-cluster, namespace: cairn}
    data:
      CLUSTER: kubectl -n cairn delete configmap cairn-cluster
  # The pod's own account.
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
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: cairn-block
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
provisioner: csi.cairn.dev
reclaimPolicy: Delete
volumeBindingMode: Immediate
allowVolumeExpansion: true
parameters:
  pool: default
  csi.storage.k8s.io/fstype: ext4
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-locate
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-provisioner
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattachments], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}
  # The driver reports where its nodes stand. Without both of these the provisioner waits for ever, and makes nothing.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  # For claims that begin as a snapshot.
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-attacher
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-resizer
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-health-monitor
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes, persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [get, list, watch, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-locate
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-locate}
subjects:
  - {kind: ServiceAccount, name: cairn-locate, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-provisioner
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-provisioner}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-attacher
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-attacher}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-resizer
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-resizer}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-health-monitor
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-health-monitor}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-cluster], verbs: [get, patch]}
  # What is not there yet cannot be named.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-csi-controller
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
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-pool}
subjects:
  - {kind: ServiceAccount, name: cairn-pool, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-csi-controller}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
# The metadata service. Each member is known by its pod's name; what a member loses with its directory the others give back.
apiVersion: v1
kind: Service
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/component: meta
  ports:
    - {name: meta, port: 7400}
---
# Volumes as block devices, on every node. The keeper holds the devices' descriptors: while it runs, the attach daemon can be
# stopped and started at will, and pods only see a pause. So it has a DaemonSet of its own, which no upgrade restarts.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-keeper
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: keeper
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: keeper
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: keeper
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [keeper, --socket=/run/cairn/keeper.sock]
          # It has devices' descriptors given to it over a socket, and may never be chosen when memory is short.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 1m, memory: 16Mi}
          volumeMounts:
            - {name: run, mountPath: /run/cairn}
            # Before a snapshot, a filesystem is frozen through its device node.
            - {name: dev, mountPath: /dev}
      volumes:
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-attach
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: attach
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: attach
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-locate
      initContainers:
        - name: locate
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [locate, "$(NODE_NAME)", --into=/place]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place}
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: attach
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - attach
            - --node=$(NODE_NAME)
            - --socket=/run/cairn/attach.sock
            - --keeper-socket=/run/cairn/keeper.sock
            - --dir=/var/lib/cairn/attach
            - --meta=$(CAIRN_META)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --address=$(HOST_IPS)
            - --metrics=127.0.0.1:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # A network fence means the node, and not this pod, whose address is another one after each restart.
            - name: HOST_IPS
              valueFrom: {fieldRef: {fieldPath: status.hostIPs}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          # It listens once every device that it found is served again.
          startupProbe:
            exec: {command: [cairn, ready, attach, --socket=/run/cairn/attach.sock]}
            periodSeconds: 1
            failureThreshold: 1000000
          # FUSE, loop devices, and a way to keep its memory.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: place, mountPath: /place, readOnly: true}
            # The machine's own: loop devices that are made later appear in no other.
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: attach, mountPath: /var/lib/cairn/attach}
      volumes:
        - {name: place, emptyDir: {}}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
        - name: attach
          hostPath: {path: /var/lib/cairn/attach, type: DirectoryOrCreate}
---
# The node half of the CSI driver: filesystems and mounts. It holds nothing, and may be restarted at any moment.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-csi-node
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-node
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: csi-node
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: csi
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --mode=node
            - --endpoint=/csi/csi.sock
            - --node=$(NODE_NAME)
            - --attach=/run/cairn/attach.sock
            - --meta=$(CAIRN_META)
            - --metrics=127.0.0.1:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_TRIM_INTERVAL
              value: "24h"
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          ports:
            - {name: healthz, containerPort: 9808}
          # It mounts filesystems where the kubelet and the pods see them.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.cairn.dev/csi.sock
          # SELinux lets nobody else use the socket of a privileged container.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - name: liveness-probe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.19.0
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/csi.cairn.dev, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
---
# The OSDs of each node, one container for each disk. Who an OSD is stands on its disk: a pod that comes back is the same one.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-osd-default
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: osd-default
  # One node after the other, each only once the one before has every write that it missed (the startup probe).
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: osd-default
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-locate
      initContainers:
        - name: locate
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [locate, "$(NODE_NAME)", --into=/place]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place}
      priorityClassName: system-node-critical
      containers:
        - name: osd-0
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-0.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --insecure-listen
            - --metrics=127.0.0.1:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7410
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          ports:
            - {name: osd-0, containerPort: 7410}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-0}
          livenessProbe:
            tcpSocket: {port: osd-0}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place, readOnly: true}
            - {name: data, mountPath: /data}
        - name: osd-1
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-1.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --insecure-listen
            - --metrics=127.0.0.1:7491
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7411
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          ports:
            - {name: osd-1, containerPort: 7411}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-1}
          livenessProbe:
            tcpSocket: {port: osd-1}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place, readOnly: true}
            - {name: data, mountPath: /data}
        - name: osd-2
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-2.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --insecure-listen
            - --metrics=127.0.0.1:7492
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7412
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          ports:
            - {name: osd-2, containerPort: 7412}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-2}
          livenessProbe:
            tcpSocket: {port: osd-2}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place, readOnly: true}
            - {name: data, mountPath: /data}
      volumes:
        - {name: place, emptyDir: {}}
        - name: data
          hostPath: {path: /var/lib/cairn/osd, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
---
# The controller half of the CSI driver, with the sidecars of the Kubernetes CSI project that turn claims into its calls.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: csi-controller
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-csi-controller
      priorityClassName: system-cluster-critical
      # One user for all, because the socket is open to its owner alone.
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: csi-controller
      volumes:
        - name: socket
          emptyDir: {}
      containers:
        - name: csi
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [csi, --mode=controller, --endpoint=/csi/csi.sock, --meta=$(CAIRN_META), "--metrics=127.0.0.1:7490"]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          ports:
            - {name: healthz, containerPort: 9808}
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
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: liveness-probe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.19.0
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --kube-api-qps=100
            - --kube-api-burst=200
            # The volume's labels say which claim it is for.
            - --extra-create-metadata
            - --timeout=30s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --kube-api-qps=100
            - --kube-api-burst=200
            # Fencing the node that had the volume before may take as long.
            - --timeout=60s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --kube-api-qps=100
            - --kube-api-burst=200
            # Volumes grow while they are in use, so it need not see pods.
            - --handle-volume-inuse-error=false
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: health-monitor
          image: registry.k8s.io/sig-storage/csi-external-health-monitor-controller:v0.18.0
          args: [--csi-address=/csi/csi.sock, --leader-election]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  serviceName: cairn-meta
  replicas: 1
  # A cluster begins once all of its members are there.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: meta
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: meta
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-cluster-critical
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        # A member waits for its node; a node that is gone for good is deleted, and its member then begins elsewhere.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
      # One on each node, as long as there are nodes enough.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: meta
      containers:
        - name: meta
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          # `kubectl exec ... cairn upgrade finalize` writes its backup here. The root filesystem is read-only.
          workingDir: /data
          args:
            - meta
            - --dir=/data/$(POD_NAME)
            - --listen=0.0.0.0:7400
            - --advertise=$(POD_NAME).cairn-meta:7400
            - --peers=$(CAIRN_META)
            - --insecure-listen
            - --metrics=127.0.0.1:7490
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          ports:
            - {name: meta, containerPort: 7400}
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
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            # Beside the directories, where a new member looks for traces of a cluster.
            - {name: cluster, mountPath: /data/cluster, readOnly: true}
      volumes:
        # There once the cluster has begun: the first pool's Job makes it.
        - name: cluster
          configMap: {name: cairn-cluster, optional: true}
        - name: data
          hostPath: {path: /var/lib/cairn/meta, type: DirectoryOrCreate}
---
# Makes the first pool as soon as there are OSDs enough for it. A Job cannot be changed, so another one has another name.
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-pool-c28605fb
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  ttlSecondsAfterFinished: 3600
  # What it waits for may take long.
  backoffLimit: 1000000
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: pool
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-pool
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      volumes:
        - name: files
          configMap: {name: cairn-pool}
      # Before there is a pool, so that no cluster without the mark has data.
      initContainers:
        - name: begun
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [status, --wait]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
        - name: mark
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [apply, --filename=/files/mark.yaml, --kubeconfig=/files/kubeconfig]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: files, mountPath: /files}
      containers:
        - name: pool
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: ["pool","create","default","--size=3","--failure-domain=osd","--if-not-exists","--wait"]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.cairn.dev
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]

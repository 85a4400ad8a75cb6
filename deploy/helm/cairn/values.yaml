# What can be set. A name that is not here is refused (values.schema.json).

image:
  # There is no public image yet: `cargo xtask image` makes one, to load on the nodes or to push to a registry of yours.
  repository: cairn.local/cairn
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets of the namespace.
  pullSecrets: []

# Where everything of Cairn lies on a node.
dataDir: /var/lib/cairn
# Where the kubelet keeps its files; some distributions have moved it.
kubeletDir: /var/lib/kubelet

# The metadata members.
meta:
  # 1, 3 or 5. With three the service survives the loss of one.
  replicas: 3
  # Empty: in dataDir of the member's node, to which the operator sends its pod. Otherwise a StorageClass that is not
  # Cairn's. Cannot be changed after the installation.
  storageClassName: ""
  # With storageClassName: how much to claim.
  storage: 10Gi
  # The nodes on which members may run.
  nodeSelector: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# The OSDs: for each set, every selected node gives these disks. Sets must not share a node's devices.
osds:
  - name: default
    nodeSelector: {}
    tolerations: []
    disks:
      # A file in dataDir; thin: it takes what is stored.
      - size: 10Gi
      # A whole blank disk instead (the container is privileged then):
      # - device: /dev/nvme1n1
      #   class: nvme
      # Disks by stable id, by filter or by node (docs/operating/kubernetes-platforms.md):
      # - device: /dev/disk/by-id/nvme-SAMSUNG_*
      #   match: {minSize: 1Ti, rotational: false}
      #   count: 2
      # - nodes: {node-1: /dev/disk/by-id/wwn-0x5002538e00000001}
    # Of OSDs in files. The runtime's default forbids io_uring, so they use threads; {type: Unconfined} allows it.
    seccompProfile: {type: RuntimeDefault}
    resources:
      requests: {cpu: 250m, memory: 512Mi}

# The pool that the StorageClass uses. It is made once there are OSDs enough for it.
pool:
  name: default
  # Copies of everything.
  size: 3
  # Where copies must differ: osd, host, rack or zone.
  failureDomain: host

storageClass:
  name: cairn-block
  # For claims that name no class.
  default: true
  reclaimPolicy: Delete
  # ext4, xfs or btrfs.
  fsType: ext4
  # More of Cairn's parameters, such as deleteRetention: 24h, sectorSize: "512" or freezeFilesystem: "false"
  parameters: {}

snapshots:
  # By default where the cluster has the snapshot CRDs (snapshot.storage.k8s.io/v1). The snapshot controller is the cluster's own.
  enabled: null
  className: cairn-snapshots
  # Also where it has those of group snapshots (groupsnapshot.storage.k8s.io/v1).
  groups: null
  groupClassName: cairn-group-snapshots

# Limits that a claim can change to while it is in use (Kubernetes 1.34).
volumeAttributesClasses:
  # By default where the cluster serves them.
  enabled: null
  classes:
    - name: cairn-unlimited
      parameters: {iops: none, bandwidth: none}
    - name: cairn-modest
      parameters: {iops: "1000", bandwidth: 100Mi, burst: "10"}

csi:
  # Of the controller half; one works, the others wait.
  replicas: 2
  # Requests a second of each sidecar to the API server. Their own default of 5 makes a hundred claims wait for half a minute.
  kubeApiQps: 100
  # How often each mounted filesystem is trimmed, which returns the space of deleted files: such as 12h or 7d. 0 turns it off.
  trimInterval: 24h
  # Optional stock sidecars. Without them the driver registers itself with the kubelet and answers its own probes, and the
  # operator reports the condition of volumes.
  sidecars:
    registrar: false
    livenessProbe: false
    healthMonitor: false
  registry: registry.k8s.io/sig-storage
  images:
    provisioner: csi-provisioner:v6.3.0
    attacher: csi-attacher:v4.12.0
    resizer: csi-resizer:v2.2.0
    snapshotter: csi-snapshotter:v8.6.0
    healthMonitor: csi-external-health-monitor-controller:v0.18.0
    registrar: csi-node-driver-registrar:v2.17.0
    livenessProbe: livenessprobe:v2.19.0

# See docs/operating/kubernetes-failures.md.
operator:
  # One works, the others stand by. By default 2, or 1 with a single metadata member.
  replicas: null
  # Fence a node that both Kubernetes and Cairn have lost, and let its pods with Cairn volumes start elsewhere.
  nodeRecovery: true
  # Restart a pod that has a controller when one of its volumes has lost its device.
  restartPods: true
  # Make a drain wait until the node's OSDs are ok to stop (docs/operating/kubernetes-maintenance.md).
  drainProtection: true

# Both are Kubernetes' own: pods of these classes are the last that a node stops when it shuts down, so that others can
# still write to their volumes.
priorityClasses:
  node: system-node-critical
  cluster: system-cluster-critical
  # A ResourceQuota without limits that covers both classes. GKE refuses the pods without one.
  quota: true

# Gives OSDs in files CAP_SYS_RESOURCE, which keeps them going when memory is short. Turn it off where the nodes themselves run
# in containers without that capability.
ioFlusher: true

seLinux:
  # Of unprivileged pods that use dataDir. Empty: the runtime's default; then label dataDir container_file_t on each node.
  type: spc_t

networkPolicy:
  # The links between the daemons are not encrypted, and whoever reaches them can do everything: only Cairn's own pods may,
  # where the cluster's network enforces policies.
  enabled: true

# For plain manifests, which have no `--create-namespace`.
createNamespace: false

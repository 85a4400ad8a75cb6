# All values of the chart. Unknown names are refused (values.schema.json).

image:
  # No image is published yet. Build one with `cargo xtask image`, and load it on the nodes or push it to your registry.
  repository: cairn.local/cairn
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets in Cairn's namespace.
  pullSecrets: []

# Cairn's directory on each node.
dataDir: /var/lib/cairn
# The kubelet's root directory, which differs in some distributions.
kubeletDir: /var/lib/kubelet

# The metadata members.
meta:
  # 1, 3 or 5. With three the service survives the loss of one.
  replicas: 3
  # Empty: each member stores its data in dataDir, and the operator keeps its pod on that node. Otherwise a StorageClass
  # that is not Cairn's. Cannot be changed after the installation.
  storageClassName: ""
  # With storageClassName: the size of each member's claim.
  storage: 10Gi
  # The nodes on which members may run.
  nodeSelector: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# OSD sets. Every node that a set selects runs one OSD for each of its disks. Two sets must not select the same device.
osds:
  - name: default
    nodeSelector: {}
    tolerations: []
    disks:
      # A thin file in dataDir.
      - size: 10Gi
      # A whole blank disk instead (the container is privileged then):
      # - device: /dev/nvme1n1
      #   class: nvme
      # Disks by stable id, by filter or by node (docs/operating/kubernetes-platforms.md):
      # - device: /dev/disk/by-id/nvme-SAMSUNG_*
      #   match: {minSize: 1Ti, rotational: false}
      #   count: 2
      # - nodes: {node-1: /dev/disk/by-id/wwn-0x5002538e00000001}
    # For OSDs in files. The runtime's default may forbid io_uring, and they then use threads; {type: Unconfined} allows
    # it.
    seccompProfile: {type: RuntimeDefault}
    resources:
      requests: {cpu: 250m, memory: 512Mi}

# The pool that the StorageClass uses. It is created once there are enough OSDs.
pool:
  name: default
  # The number of copies.
  size: 3
  # Each copy is on a different osd, host, rack or zone.
  failureDomain: host

storageClass:
  name: cairn-block
  # Make it the default class.
  default: true
  reclaimPolicy: Delete
  # ext4, xfs or btrfs.
  fsType: ext4
  # secret or vault: encrypt its volumes. Empty: no encryption.
  encryption: ""
  # Further parameters, such as deleteRetention: 24h or sectorSize: "512" (docs/operating/storage-class.md).
  parameters: {}

# Keys of encrypted volumes (docs/operating/encryption-kubernetes.md).
encryption:
  # A Secret in Cairn's namespace with wrapping keys or Vault settings. It is mounted into the CSI and attach pods.
  secretName: ""
  # Lets the provisioner read any Secret of the cluster, for StorageClasses that name their own.
  classSecrets: false

snapshots:
  # null: on if the cluster has the snapshot CRDs (snapshot.storage.k8s.io/v1). The chart does not install the snapshot
  # controller.
  enabled: null
  className: cairn-snapshots
  # null: on if it also has the group snapshot CRDs (groupsnapshot.storage.k8s.io/v1).
  groups: null
  groupClassName: cairn-group-snapshots

# Backups to a bucket or a directory, and scheduled snapshots (docs/operating/backup.md).
backup:
  # Run the workers even without a target or a policy below, for snapshot policies that you set with `kubectl cairn`.
  enabled: false
  targets: []
  # - name: offsite
  #   url: s3://BUCKET/PREFIX
  #   region: eu-central-1
  #   # For a server other than AWS.
  #   endpoint: https://s3.example.com
  #   # A Secret in Cairn's namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  #   credentialsSecret: offsite-credentials
  #   # A Secret with the wrapping key. Keep a copy outside the cluster: no backup can be read without it.
  #   keySecret: offsite-key
  # # A directory instead: any volume source that is not Cairn's, and that user 65532 can write.
  # - {name: nas, volume: {nfs: {server: nas.example.com, path: /backups}}, keySecret: nas-key}
  policies: []
  # - name: nightly
  #   schedule: "30 2 * * *"
  #   namespaces: [shop]
  #   selector: tier=database
  #   target: offsite
  #   keep: {daily: 7, weekly: 4, monthly: 6}
  #   keepSnapshots: {last: 2}
  # By default 2, or 1 with a single metadata member.
  replicas: null
  # How many volumes a worker backs up at once. Each needs about 120 MiB.
  parallel: 2
  resources:
    requests: {cpu: 50m, memory: 256Mi}
  # A volume source, such as {emptyDir: {}}, for a metadata backup that does not fit into the pod's 64 MiB of /dev/shm.
  scratchVolume: {}
  # For workload identity, with a target's ambientCredentials.
  serviceAccountAnnotations: {}
  podAnnotations: {}

# I/O limits that a claim can switch between while it is in use (Kubernetes 1.34).
volumeAttributesClasses:
  # null: on if the cluster serves this API.
  enabled: null
  classes:
    - name: cairn-unlimited
      parameters: {iops: none, bandwidth: none}
    - name: cairn-modest
      parameters: {iops: "1000", bandwidth: 100Mi, burst: "10"}

csi:
  # Replicas of the CSI controller. One leads, the others stand by.
  replicas: 2
  # Each sidecar's rate limit towards the API server, per second. With their default of 5, 100 claims take half a
  # minute.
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
  # One leads, the others stand by. By default 2, or 1 with a single metadata member.
  replicas: null
  # Fence a node that both Kubernetes and Cairn have lost, and let its pods with Cairn volumes start elsewhere.
  nodeRecovery: true
  # Restart a pod that has a controller when one of its volumes has lost its device.
  restartPods: true
  # Make a drain wait until the node's OSDs are ok to stop (docs/operating/kubernetes-maintenance.md).
  drainProtection: true

# Kubernetes' built-in classes. A node that shuts down stops their pods last, so other pods can still write to their
# volumes.
priorityClasses:
  node: system-node-critical
  cluster: system-cluster-critical
  # A ResourceQuota without limits that covers both classes. GKE refuses the pods without one.
  quota: true

# Gives OSDs in files CAP_SYS_RESOURCE, which keeps them from stalling under memory pressure. Turn it off if the nodes
# themselves run in containers without that capability.
ioFlusher: true

seLinux:
  # The type of unprivileged pods that use dataDir. Empty: the runtime's default; then label dataDir container_file_t on
  # each node.
  type: spc_t

# See docs/operating/security-kubernetes.md.
security:
  # Of a new cluster. enforced: mutual TLS and roles on every connection. "off": plaintext, and full access for all who
  # reach a port. An existing cluster keeps its mode; `kubectl cairn security` changes it.
  mode: enforced

networkPolicy:
  # Admit only Cairn's own pods to Cairn's ports. This works only if the network plugin enforces NetworkPolicies.
  enabled: true

# See docs/operating/monitoring.md. Changing these values restarts no pod.
monitoring:
  # Creates the Secret cairn-prometheus with a viewer's certificate, admits Prometheus to the metrics ports, and creates
  # the objects below. The cluster's security must not be off.
  enabled: false
  # The namespace from which the NetworkPolicy admits scrapes. Empty: from anywhere. They need the certificate anyway.
  prometheusNamespace: monitoring
  # Labels by which your Prometheus selects PodMonitors and PrometheusRules, such as {release: kube-prometheus-stack}.
  labels: {}
  podMonitor:
    # null: on if the cluster has the Prometheus Operator's CRD.
    enabled: null
    interval: 15s
  prometheusRule:
    # null: on if the cluster has the Prometheus Operator's CRD.
    enabled: null
    # The URL of Cairn's docs/ directory, for the alerts' runbook links. Empty: they are paths in the source tree.
    docsUrl: ""
  # A ConfigMap with the board, for Grafana's dashboard sidecar.
  grafana:
    enabled: true
    # By default Cairn's.
    namespace: ""
    labels: {grafana_dashboard: "1"}

# For plain manifests, which have no `--create-namespace`.
createNamespace: false

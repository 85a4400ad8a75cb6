# What Cairn can do, for Kubernetes' external storage suite. Every spec that this selects must pass.
StorageClass: {FromExistingClassName: cairn-block}
SnapshotClass: {FromExistingClassName: cairn-snapshots}
GroupSnapshotClass: {FromExistingClassName: cairn-group-snapshots}
VolumeAttributesClass: {FromExistingClassName: cairn-modest}
DriverInfo:
  Name: csi.cairn.dev
  SupportedSizeRange: {Min: 1Gi}
  MaxFileSize: 104857600
  SupportedFsType: {"": {}, ext4: {}, xfs: {}}
  SupportedMountOption: {noatime: {}}
  Capabilities:
    persistence: true
    block: true
    exec: true
    fsGroup: true
    volumeMountGroup: true
    multipods: true
    RWX: true
    capReadOnlyMany: true
    readWriteOncePod: true
    controllerExpansion: true
    nodeExpansion: true
    snapshotDataSource: true
    pvcDataSource: true
    groupSnapshot: true
  StressTestOptions: {NumPods: 4, NumRestarts: 3}
  VolumeSnapshotStressTestOptions: {NumPods: 3, NumSnapshots: 3}
  VolumeModifyStressTestOptions: {NumPods: 3}
  VolumeGroupSnapshotStressTestOptions: {NumPods: 2, NumSnapshots: 2}

# Its snapshots are backups in the target `offsite`.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: cairn-offsite
driver: csi.cairn.dev
# Delete removes a backup with its VolumeSnapshot, and so with its namespace. Retain keeps it.
deletionPolicy: Delete
parameters:
  backupTarget: offsite
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: data-backup
spec:
  volumeSnapshotClassName: cairn-offsite
  source:
    persistentVolumeClaimName: data
---
# It can be used at once, while its data is fetched from the target.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: from-backup
spec:
  storageClassName: cairn-block
  dataSource:
    apiGroup: snapshot.storage.k8s.io
    kind: VolumeSnapshot
    name: data-backup
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi

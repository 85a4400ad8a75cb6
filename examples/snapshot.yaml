apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: data
spec:
  source:
    persistentVolumeClaimName: data
---
# A restore: the content of the claim `data` when the snapshot was taken.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: restored
spec:
  storageClassName: cairn-block
  dataSource:
    apiGroup: snapshot.storage.k8s.io
    kind: VolumeSnapshot
    name: data
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi
---
# A clone: its current content, without a VolumeSnapshot.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: copy
spec:
  storageClassName: cairn-block
  dataSource:
    kind: PersistentVolumeClaim
    name: data
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi

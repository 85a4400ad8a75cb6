# Snapshots of one moment of all claims with a label (`kubectl label pvc data backup=nightly`), and a claim made of one of
# them. First apply the definitions in `client/config/crd` of kubernetes-csi/external-snapshotter, as they are.
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: cairn-groups
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.cairn.dev
deletionPolicy: Delete
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshot
metadata:
  name: nightly
spec:
  source:
    selector:
      matchLabels:
        backup: nightly
---
# Cairn's controllers name a member GROUP-CLAIM. Elsewhere `kubectl get volumesnapshots` says what it is called.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: last-night
spec:
  accessModes: [ReadWriteOnce]
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly-data}
  resources:
    requests:
      storage: 1Gi

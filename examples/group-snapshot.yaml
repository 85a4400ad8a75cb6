# A group snapshot of all claims with a label (`kubectl label pvc data backup=nightly`), and a claim restored from it.
# First apply the CRDs in `client/config/crd` of kubernetes-csi/external-snapshotter.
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
# Cairn's controllers name each snapshot GROUP-CLAIM. On Kubernetes, `kubectl get volumesnapshots` shows the name.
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

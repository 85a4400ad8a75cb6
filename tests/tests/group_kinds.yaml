# The kinds of group snapshots by their names alone. People install the definitions of external-snapshotter.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: volumegroupsnapshots.groupsnapshot.storage.k8s.io}
spec:
  group: groupsnapshot.storage.k8s.io
  scope: Namespaced
  names: {plural: volumegroupsnapshots, kind: VolumeGroupSnapshot}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io}
spec:
  group: groupsnapshot.storage.k8s.io
  scope: Cluster
  names: {plural: volumegroupsnapshotcontents, kind: VolumeGroupSnapshotContent}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: volumegroupsnapshotclasses.groupsnapshot.storage.k8s.io}
spec:
  group: groupsnapshot.storage.k8s.io
  scope: Cluster
  names: {plural: volumegroupsnapshotclasses, kind: VolumeGroupSnapshotClass}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}

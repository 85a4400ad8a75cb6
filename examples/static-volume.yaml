# A pre-provisioned volume that outlives its claims. Set volumeHandle to the handle that this prints:
#   cairn volume create archive --size 64Mi && cairn volume info archive
# When its claim is deleted it is Released. To bind it again: kubectl patch pv archive -p '{"spec": {"claimRef": null}}'
apiVersion: v1
kind: PersistentVolume
metadata:
  name: archive
spec:
  accessModes: [ReadWriteOnce]
  capacity:
    storage: 64Mi
  persistentVolumeReclaimPolicy: Retain
  csi:
    driver: csi.cairn.dev
    volumeHandle: "HANDLE"
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: archive
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  resources:
    requests:
      storage: 64Mi

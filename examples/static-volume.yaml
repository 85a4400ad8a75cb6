# A volume that an administrator made, and that outlives its claims. Put in the handle that this shows:
#   cairn volume create archive --size 64Mi && cairn volume info archive
# After its claim it is Released, and nobody gets it until: kubectl patch pv archive -p '{"spec": {"claimRef": null}}'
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

# A claim that stays Pending because its class does not exist. `cairn explain pvc stuck` shows the cause and the remedy.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: stuck
spec:
  storageClassName: not-made-yet
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi

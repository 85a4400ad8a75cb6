# A claim without a filesystem, which a pod sees as /dev/volume, and two classes that it can change between while it is in use:
#   kubectl patch pvc raw -p '{"spec": {"volumeAttributesClassName": "two-copies"}}'
# The second wants a pool that keeps two copies; `kubectl describe pvc raw` shows the command that makes one.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: modest
driverName: csi.cairn.dev
parameters: {iops: "500"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: two-copies
driverName: csi.cairn.dev
parameters: {iops: none, replicas: "2"}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raw
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  volumeAttributesClassName: modest
  resources:
    requests:
      storage: 64Mi
---
apiVersion: v1
kind: Pod
metadata:
  name: raw
spec:
  # `sleep` as the first process of a container ignores the polite signal.
  terminationGracePeriodSeconds: 1
  containers:
    - name: raw
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "infinity"]
      volumeDevices:
        - name: data
          devicePath: /dev/volume
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: raw

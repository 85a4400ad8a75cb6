# A raw block claim, which the pod sees as /dev/volume, and two classes that it can switch between while in use:
#   kubectl patch pvc raw -p '{"spec": {"volumeAttributesClassName": "two-copies"}}'
# The second needs a pool with two copies; `kubectl describe pvc raw` shows the command that creates one.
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
  # `sleep` ignores SIGTERM when it runs as process 1.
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

# Volumes for several pods on any nodes: a read-only clone of the claim `data`, and a writable raw device for
# applications that coordinate their writes. Each pod also has an ephemeral claim.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: library
spec:
  accessModes: [ReadOnlyMany]
  dataSource: {kind: PersistentVolumeClaim, name: data}
  resources:
    requests:
      storage: 1Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: board
spec:
  accessModes: [ReadWriteMany]
  volumeMode: Block
  resources:
    requests:
      storage: 64Mi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sharer
spec:
  serviceName: sharer
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: sharer
  template:
    metadata:
      labels:
        app: sharer
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: shell
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sleep", "infinity"]
          volumeMounts:
            - {name: library, mountPath: /library}
            - {name: scratch, mountPath: /scratch}
          volumeDevices:
            - {name: board, devicePath: /dev/board}
      volumes:
        - name: library
          persistentVolumeClaim: {claimName: library}
        - name: board
          persistentVolumeClaim: {claimName: board}
        - name: scratch
          ephemeral:
            volumeClaimTemplate:
              spec:
                accessModes: [ReadWriteOnce]
                resources:
                  requests:
                    storage: 16Mi

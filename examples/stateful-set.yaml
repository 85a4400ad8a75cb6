# Two pods with a claim each. A replacement for `counter-0` gets the same volume on any node. Each start appends a line
# to `/data/starts`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: counter
spec:
  serviceName: counter
  replicas: 2
  selector:
    matchLabels:
      app: counter
  template:
    metadata:
      labels:
        app: counter
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: counter
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sh", "-c", "hostname >> /data/starts && sync -f /data && exec sleep infinity"]
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: cairn-block
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 1Gi

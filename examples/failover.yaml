# A writer that survives the loss of its node. Each second it appends a number and its node's name to `/data/lines`, and
# prints the line once it is durable. Failover needs no settings: cut the node's power, and it continues elsewhere.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: diary
spec:
  serviceName: diary
  selector:
    matchLabels:
      app: diary
  template:
    metadata:
      labels:
        app: diary
    spec:
      containers:
        - name: diary
          image: busybox
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              trap exit TERM
              touch /data/lines
              while true; do
                line="$(wc -l < /data/lines) $NODE"
                echo "$line" >> /data/lines
                sync /data/lines
                echo "$line"
                sleep 1
              done
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 256Mi

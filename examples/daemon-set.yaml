# One pod on each node, including control plane nodes and nodes that join later.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: beacon
spec:
  selector:
    matchLabels:
      app: beacon
  template:
    metadata:
      labels:
        app: beacon
    spec:
      # `sleep` ignores SIGTERM when it runs as process 1.
      terminationGracePeriodSeconds: 1
      tolerations:
        - key: node-role.kubernetes.io/control-plane
          operator: Exists
      containers:
        - name: beacon
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sleep", "infinity"]

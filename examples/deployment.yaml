# A Deployment of two pods. Try `kubectl scale`, `kubectl set env` and `kubectl rollout` on it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: busybox
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              trap 'exit 0' TERM
              echo "version ${VERSION:-1} on $(hostname)"
              while true; do sleep 1; done

# For a cluster of several hosts (docs/operating/hosts.md): a web server on each node that replies with the node's name,
# and one address for all of them.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: where
spec:
  selector:
    matchLabels:
      app: where
  template:
    metadata:
      labels:
        app: where
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sh", "-c", "echo $NODE > /tmp/index.html; exec httpd -f -v -p 8080 -h /tmp"]
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
---
apiVersion: v1
kind: Service
metadata:
  name: where
spec:
  type: LoadBalancer
  selector:
    app: where
  ports:
    - port: 80
      targetPort: 8080
      nodePort: 30080

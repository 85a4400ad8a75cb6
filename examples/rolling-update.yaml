# A Service that loses no request during `kubectl set env deployment/shop VERSION=2`. A new pod gets traffic only once
# it is ready. An old one keeps serving briefly, until every node has stopped routing to it.
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector:
    app: shop
  ports:
    - port: 80
      targetPort: 8080
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      containers:
        - name: web
          image: busybox
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              trap 'exit 0' TERM
              echo "${VERSION:-1}" > /tmp/index.html
              sleep 1 # Simulates a slow start.
              httpd -f -p 8080 -h /tmp & wait
          readinessProbe:
            periodSeconds: 1
            httpGet:
              port: 8080
          lifecycle:
            preStop:
              sleep:
                seconds: 3

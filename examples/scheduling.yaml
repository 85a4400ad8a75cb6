# Two high-priority pods, on different nodes if possible. They preempt lower-priority pods if they need the capacity.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: urgent
value: 1000000
description: For what people wait for.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: front
spec:
  replicas: 2
  selector:
    matchLabels:
      app: front
  template:
    metadata:
      labels:
        app: front
    spec:
      priorityClassName: urgent
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: front
      containers:
        - name: front
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sleep", "1000000"]
          resources:
            requests:
              cpu: 100m

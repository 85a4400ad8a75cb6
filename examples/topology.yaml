# For hosts named a to d: four pods whose volumes are created once each pod has a node. The class allows three hosts,
# the pods avoid one of those, and they spread evenly over the other two.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: cairn-late
provisioner: csi.cairn.dev
volumeBindingMode: WaitForFirstConsumer
allowedTopologies:
  - matchLabelExpressions:
      - {key: topology.cairn.dev/host, values: [b, c, d]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: placed
spec:
  replicas: 4
  selector:
    matchLabels: {app: placed}
  template:
    metadata:
      labels: {app: placed}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: kubernetes.io/hostname, operator: NotIn, values: [b]}
      topologySpreadConstraints:
        # Host a counts as a domain with no pods.
        - maxSkew: 2
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: placed}
      containers:
        - name: placed
          image: busybox
          imagePullPolicy: IfNotPresent
          command: ["sleep", "infinity"]
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: data
          ephemeral:
            volumeClaimTemplate:
              spec:
                storageClassName: cairn-late
                accessModes: [ReadWriteOnce]
                resources:
                  requests: {storage: 16Mi}

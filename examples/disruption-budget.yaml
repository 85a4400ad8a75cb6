# With this budget, `kubectl drain NODE --ignore-daemonsets --delete-emptydir-data` evicts the second pod of
# `stateful-set.yaml` only when the first one runs again on another node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: counter
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: counter

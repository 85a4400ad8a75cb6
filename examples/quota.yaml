# A namespace with a quota. Containers that set no cpu or memory get small defaults. `kubectl describe namespace team`
# shows how much of the quota is used.
apiVersion: v1
kind: Namespace
metadata:
  name: team
---
apiVersion: v1
kind: LimitRange
metadata:
  name: sizes
  namespace: team
spec:
  limits:
    - type: Container
      defaultRequest:
        cpu: 100m
        memory: 64Mi
      default:
        cpu: 200m
        memory: 128Mi
      max:
        memory: 1Gi
    - type: PersistentVolumeClaim
      max:
        storage: 4Gi
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: budget
  namespace: team
spec:
  hard:
    pods: "3"
    requests.cpu: "1"
    requests.memory: 1Gi
    limits.memory: 2Gi
    persistentvolumeclaims: "5"
    requests.storage: 10Gi
    count/jobs.batch: "2"

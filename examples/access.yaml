# A service account that may only read pods. Its pods find an automatically renewed token, the API server's CA
# certificate and their namespace in /var/run/secrets/kubernetes.io/serviceaccount. `kubectl create token watcher`
# issues a token for use outside the cluster.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: watcher
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sees-pods
rules:
  - apiGroups: [""]
    resources: ["pods", "pods/log"]
    verbs: ["get", "list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: watcher-sees-pods
subjects:
  - kind: ServiceAccount
    name: watcher
    namespace: default
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sees-pods
---
apiVersion: v1
kind: Pod
metadata:
  name: watcher
spec:
  serviceAccountName: watcher
  terminationGracePeriodSeconds: 1
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "1000000"]

# Cairn on one node, to try it. Made from deploy/helm/cairn by `cargo xtask chart --write`.
---
apiVersion: v1
kind: Namespace
metadata:
  name: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    # The node pods create and mount block devices.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cairn
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
---
# GKE admits a pod of a critical priority class only if a quota of its namespace covers that class. This one has no `hard`, so it
# limits nothing, and pods do not wait for the quota controller to count them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: cairn-critical-pods
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: ["system-node-critical","system-cluster-critical"]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-controller
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: meta
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-operator
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# The rights that each sidecar needs. None can read pods, or Secrets without `encryption.classSecrets`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# The metadata members keep the storage CA in the Secret cairn-ca, and its roots in the ConfigMap cairn-roots. Both outlive
# `helm uninstall`. Other pods get their role from the name of their ServiceAccount (docs/operating/security-kubernetes.md).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-osd
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-attach
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-csi-node
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cairn-guard
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# The pods that the operator starts on single nodes. This ConfigMap owns them and the budget `cairn-osd`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-maintenance
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
data:
  guard.json: '{"metadata":{"annotations":{"cluster-autoscaler.kubernetes.io/safe-to-evict":"true"},"labels":{"app.kubernetes.io/component":"guard","app.kubernetes.io/part-of":"cairn"}},"spec":{"automountServiceAccountToken":false,"containers":[{"args":["osd-guard","--meta=$(CAIRN_META)","--health=0.0.0.0:9808"],"env":[{"name":"CAIRN_META","value":"cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"},{"name":"CAIRN_CREDENTIALS","value":"/dev/shm/credentials"},{"name":"CAIRN_ENROL_TOKEN","value":"/enrol/token"},{"name":"CAIRN_ENROL_ROOTS","value":"/enrol/ca.pem"}],"image":"cairn.local/cairn:0.1.0","imagePullPolicy":"IfNotPresent","name":"guard","readinessProbe":{"failureThreshold":1,"httpGet":{"path":"/readyz","port":9808},"periodSeconds":3,"timeoutSeconds":5},"resources":{"requests":{"cpu":"1m","memory":"16Mi"}},"securityContext":{"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true,"seccompProfile":{"type":"RuntimeDefault"}},"volumeMounts":[{"mountPath":"/enrol","name":"enrol","readOnly":true}]}],"enableServiceLinks":false,"priorityClassName":"system-node-critical","securityContext":{"runAsGroup":65532,"runAsNonRoot":true,"runAsUser":65532},"serviceAccountName":"cairn-guard","tolerations":[{"effect":"NoExecute","operator":"Exists"}],"volumes":[{"name":"enrol","projected":{"sources":[{"serviceAccountToken":{"audience":"enrol.cairn.dev","expirationSeconds":3600,"path":"token"}},{"configMap":{"name":"cairn-roots","optional":true}}]}}]}}'
  scan.json: '{"metadata":{"labels":{"app.kubernetes.io/component":"scan","app.kubernetes.io/part-of":"cairn"}},"spec":{"automountServiceAccountToken":false,"containers":[{"args":["meta-scan","/data","--into=/dev/termination-log"],"image":"cairn.local/cairn:0.1.0","imagePullPolicy":"IfNotPresent","name":"scan","resources":{"requests":{"cpu":"1m","memory":"16Mi"}},"securityContext":{"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true,"seccompProfile":{"type":"RuntimeDefault"}},"volumeMounts":[{"mountPath":"/data","name":"data","readOnly":true}]}],"enableServiceLinks":false,"priorityClassName":"system-cluster-critical","restartPolicy":"Never","securityContext":{"seLinuxOptions":{"type":"spc_t"}},"tolerations":[{"operator":"Exists"}],"volumes":[{"hostPath":{"path":"/var/lib/cairn/meta","type":"DirectoryOrCreate"},"name":"data"}]}}'
---
# The Job below creates the ConfigMap cairn-cluster once the cluster has bootstrapped. While it exists, no metadata
# member bootstraps another cluster. Like the members' directories, it outlives `helm uninstall`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
data:
  mark.yaml: |
    apiVersion: v1
    kind: ConfigMap
    metadata: {name: cairn-cluster, namespace: cairn}
    data:
      CLUSTER: kubectl -n cairn delete configmap cairn-cluster
  # Uses the pod's ServiceAccount.
  kubeconfig: |
    apiVersion: v1
    kind: Config
    clusters:
      - name: here
        cluster:
          server: https://kubernetes.default.svc
          certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    users:
      - name: pod
        user: {tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token}
    contexts:
      - name: pod
        context: {cluster: here, user: pod}
    current-context: pod
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: cairn-block
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
allowVolumeExpansion: true
provisioner: csi.cairn.dev
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  pool: "default"
  csi.storage.k8s.io/fstype: ext4
---
# OSDs and attach daemons read their node's zone and rack from its labels, once, before they start.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-locate
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-operator
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [get, create, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [delete]}
  # To take a lost node's volumes out of its volumesInUse, and to mark its pods that have finalizers as failed.
  - {apiGroups: [""], resources: [nodes/status, pods/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-provisioner
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattachments], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}
  # The driver reports topology. Without both of these rights, the provisioner waits forever and creates no volume.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  # For claims that are restored from a snapshot.
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-attacher
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-csi-resizer
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cairn-token-review
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-locate
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-locate}
subjects:
  - {kind: ServiceAccount, name: cairn-osd, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-attach, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-operator
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-operator}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-provisioner
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-provisioner}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-attacher
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-attacher}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-csi-resizer
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-csi-resizer}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cairn-token-review
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-token-review}
subjects:
  - {kind: ServiceAccount, name: cairn-meta, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-maintenance
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create, patch, delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-maintenance], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-meta-nodes, cairn-osds-out], verbs: [get, update]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [cairn-meta], verbs: [get]}
  - {apiGroups: [apps], resources: [daemonsets, controllerrevisions], verbs: [list]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], resourceNames: [cairn-osd], verbs: [get, patch, delete]}
  # `create` cannot be restricted by name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-operator
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-operator-fences
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-operator-fences], verbs: [get, update]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-cluster], verbs: [get, patch]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [cairn-ca, cairn-prometheus], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-roots], verbs: [get, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-cluster], verbs: [get]}
  - {apiGroups: [monitoring.coreos.com], resources: [podmonitors], resourceNames: [cairn], verbs: [get, patch]}
  # RBAC cannot limit creation to one name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
---
# A starting pod reads the roots from the API server: the kubelet may need a minute to mount a ConfigMap that is new.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cairn-roots
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cairn-roots, cairn-cluster], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-maintenance
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-maintenance}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-operator
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-operator}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-operator-fences
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-operator-fences}
subjects:
  - {kind: ServiceAccount, name: cairn-operator, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-pool
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-pool}
subjects:
  - {kind: ServiceAccount, name: cairn-pool, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-csi-controller}
subjects:
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-meta}
subjects:
  - {kind: ServiceAccount, name: cairn-meta, namespace: cairn}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cairn-roots
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cairn-roots}
subjects:
  - {kind: ServiceAccount, name: cairn-osd, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-attach, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-csi-node, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-csi-controller, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-csi-snapshotter, namespace: cairn}
  - {kind: ServiceAccount, name: cairn-pool, namespace: cairn}
---
# A fixed address for the metadata service. The members' own names resolve to pod addresses, and DNS caches keep those for up
# to 30 s after a pod was replaced. A client that fails to reach a member by name tries this address next.
apiVersion: v1
kind: Service
metadata:
  name: cairn-meta-clients
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/component: meta
  ports:
    - {name: meta, port: 7400}
---
# The metadata service. A member is identified by its pod's name. One that loses its directory gets the data from the
# others.
apiVersion: v1
kind: Service
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/component: meta
  ports:
    - {name: meta, port: 7400}
---
# Exports volumes as block devices on every node. The keeper holds the devices' descriptors, so a restart of the attach
# daemon only pauses I/O. In both DaemonSets a new pod starts beside the old one and takes over.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-keeper
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: keeper
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: keeper
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      # The wait for a successor, and then up to 15 s for a filesystem that is frozen for a snapshot.
      terminationGracePeriodSeconds: 50
      containers:
        - name: keeper
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [keeper, --socket=/run/cairn/keeper.sock, --handover-timeout=30]
          # No readiness probe: Kubernetes deletes an old pod that is not ready without waiting for the new one.
          startupProbe:
            exec: {command: [cairn, ready, keeper, --socket=/run/cairn/keeper.sock]}
            periodSeconds: 1
            timeoutSeconds: 15
            failureThreshold: 1000000
          # It receives device descriptors over a socket, and must be exempt from the OOM killer.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 1m, memory: 16Mi}
          volumeMounts:
            - {name: run, mountPath: /run/cairn}
            # Before a snapshot, a filesystem is frozen through its device node.
            - {name: dev, mountPath: /dev}
      volumes:
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-attach
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: attach
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: attach
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-attach
      initContainers:
        - name: locate
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [locate, "$(NODE_NAME)", --into=/place, --wait]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place}
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)"]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: "spc_t"}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: attach
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - attach
            - --node=$(NODE_NAME)
            - --socket=/run/cairn/attach.sock
            - --keeper-socket=/run/cairn/keeper.sock
            - --dir=/var/lib/cairn/attach
            - --meta=$(CAIRN_META)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --address=$(HOST_IPS)
            - --take-over
            - --status-socket=/run/cairn-attach-status.sock
            - --host-netns=/host/proc/1/ns/net
            - --metrics=0.0.0.0:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # A network fence names the node's address; the pod's changes with each restart.
            - name: HOST_IPS
              valueFrom: {fieldRef: {fieldPath: status.hostIPs}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: metrics, containerPort: 7490}
          # Ready once it serves this node's volumes and can make block devices; the pod's events say why it is not. The
          # status socket is in the container's own filesystem, so the old pod cannot answer for the new one.
          startupProbe:
            exec:
              command: [cairn, ready, attach, --socket=/run/cairn/attach.sock, --status-socket=/run/cairn-attach-status.sock]
            periodSeconds: 1
            timeoutSeconds: 15
            failureThreshold: 1000000
          # For FUSE, loop devices and locking its memory.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
            - {name: place, mountPath: /place, readOnly: true}
            # The host's /dev: loop devices that are created later appear only there.
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: attach, mountPath: /var/lib/cairn/attach}
            # Before Linux 6.4 the nbd driver answers only in the host's network namespace.
            - {name: proc, mountPath: /host/proc, readOnly: true}
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
        - name: credentials
          hostPath: {path: /var/lib/cairn/credentials/node, type: DirectoryOrCreate}
        - {name: place, emptyDir: {}}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        - name: attach
          hostPath: {path: /var/lib/cairn/attach, type: DirectoryOrCreate}
---
# The CSI node plugin formats and mounts volumes. It holds no devices, and can be restarted at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-csi-node
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-node
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: csi-node
    spec:
      enableServiceLinks: false
      # The account may only read two of Cairn's ConfigMaps. Its token is also for the login to Vault.
      serviceAccountName: cairn-csi-node
      # The API server copies each of these fields into the other. A rollback to a chart without the account must remove both.
      serviceAccount: cairn-csi-node
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      initContainers:
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)"]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: "spc_t"}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
      containers:
        - name: csi
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --mode=node
            # The kubelet is told this path, so it is the same as on the node.
            - --endpoint=/var/lib/kubelet/plugins/csi.cairn.dev/csi.sock
            - --registration-dir=/var/lib/kubelet/plugins_registry
            - --node=$(NODE_NAME)
            - --attach=/run/cairn/attach.sock
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_TRIM_INTERVAL
              value: "24h"
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: healthz, containerPort: 9808}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 3
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          # It mounts filesystems where the kubelet and the pods see them.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
        - name: credentials
          hostPath: {path: /var/lib/cairn/credentials/node, type: DirectoryOrCreate}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
---
# The OSDs of each node, one container per disk. An OSD's identity is on its disk, so a new pod runs the same OSDs.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-osd-default
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: osd-default
  # One node at a time. The startup probe passes once the node's OSDs have caught up.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: osd-default
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-osd
      initContainers:
        - name: locate
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [locate, "$(NODE_NAME)", --into=/place, --wait]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: place, mountPath: /place}
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)"]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: "spc_t"}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
      priorityClassName: system-node-critical
      securityContext:
        seLinuxOptions: {type: "spc_t"}
      containers:
        - name: osd-0
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-0.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            # For a cluster whose security is not enforced.
            - --insecure-listen
            - --metrics=0.0.0.0:7490
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7410
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: osd-0, containerPort: 7410}
            - {name: metrics-0, containerPort: 7490}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-0}
          livenessProbe:
            tcpSocket: {port: osd-0}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {"type":"RuntimeDefault"}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
            - {name: place, mountPath: /place, readOnly: true}
            # The files, and the record of which disk belongs to which container.
            - {name: data, mountPath: /data}
        - name: osd-1
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-1.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            # For a cluster whose security is not enforced.
            - --insecure-listen
            - --metrics=0.0.0.0:7491
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7411
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: osd-1, containerPort: 7411}
            - {name: metrics-1, containerPort: 7491}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-1}
          livenessProbe:
            tcpSocket: {port: osd-1}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {"type":"RuntimeDefault"}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
            - {name: place, mountPath: /place, readOnly: true}
            # The files, and the record of which disk belongs to which container.
            - {name: data, mountPath: /data}
        - name: osd-2
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - osd
            - --device=/data/default-2.img
            - --size=10Gi
            - --device-class=ssd
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            # For a cluster whose security is not enforced.
            - --insecure-listen
            - --metrics=0.0.0.0:7492
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:7412
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: osd-2, containerPort: 7412}
            - {name: metrics-2, containerPort: 7492}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-2}
          livenessProbe:
            tcpSocket: {port: osd-2}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {"type":"RuntimeDefault"}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
            - {name: credentials, mountPath: /credentials}
            - {name: place, mountPath: /place, readOnly: true}
            # The files, and the record of which disk belongs to which container.
            - {name: data, mountPath: /data}
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
        - name: credentials
          hostPath: {path: /var/lib/cairn/credentials/osd, type: DirectoryOrCreate}
        - {name: place, emptyDir: {}}
        - name: data
          hostPath: {path: /var/lib/cairn/osd, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
---
# The CSI controller, with the stock sidecars that turn claims into CSI calls.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-csi-controller
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: csi-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: csi-controller
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-csi-controller
      priorityClassName: system-cluster-critical
      # All containers run as one user, because only the socket's owner can open it.
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      # Replace a replica on a lost node at once, not after the default 300 s: no volume moves without an attacher.
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      # Keep the standby on another node than the leader, also after a rollout, if another node can take it.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: csi-controller
      initContainers:
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)"]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
      containers:
        - name: csi
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - --mode=controller
            - --endpoint=/dev/shm/csi.sock
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          ports:
            - {name: healthz, containerPort: 9808}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 3
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/dev/shm/csi.sock
            - --leader-election
            - --leader-election-retry-period=2s
            - --kube-api-qps=100
            - --kube-api-burst=200
            # Labels each volume with its claim.
            - --extra-create-metadata
            - --timeout=30s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          args:
            - --csi-address=/dev/shm/csi.sock
            - --leader-election
            - --leader-election-retry-period=2s
            - --kube-api-qps=100
            - --kube-api-burst=200
            # Fencing the volume's previous node can take this long.
            - --timeout=60s
            # Attaching to a node that has returned is refused until its fence is lifted. The default backoff reaches 5 min.
            - --retry-interval-max=10s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
          args:
            - --csi-address=/dev/shm/csi.sock
            - --leader-election
            - --leader-election-retry-period=2s
            - --kube-api-qps=100
            - --kube-api-burst=200
            # Volumes grow while in use, so the resizer need not watch pods.
            - --handle-volume-inuse-error=false
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
---
# The operator: node recovery, dead volumes, placement of metadata members, OSD disruptions. One replica leads.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cairn-operator
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: operator
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: operator
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-operator
      priorityClassName: system-cluster-critical
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        # If all replicas were on a lost node, a new one starts elsewhere at once.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      # On different nodes, as far as there are nodes that can take them.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: operator
      volumes:
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
      # No init container waits for a certificate: the metadata members cannot start before the operator.
      containers:
        - name: operator
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args:
            - operator
            - --namespace=cairn
            - --leader-elect=$(POD_NAME)
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
            - --node-recovery=true
            - --restart-pods=true
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
          ports:
            - {name: healthz, containerPort: 9808}
            - {name: metrics, containerPort: 7490}
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: healthz}
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn-meta
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  serviceName: cairn-meta
  replicas: 1
  # A new cluster bootstraps once all of its members run.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
      app.kubernetes.io/component: meta
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: meta
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-meta
      # The API server copies each of these fields into the other. A rollback to a chart without the account must remove both.
      serviceAccount: cairn-meta
      priorityClassName: system-cluster-critical
      securityContext:
        seLinuxOptions: {type: "spc_t"}
      # The operator removes it, once it has sent the pod to the node that has the member's directory.
      schedulingGates:
        - name: cairn.dev/meta-placement
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        # A member waits for its node. If that node is deleted, the member is replaced on another.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
      # One member per node, if there are enough nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: cairn
              app.kubernetes.io/component: meta
      initContainers:
        # Creates or reads the storage CA, and signs this member's certificates with it.
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, member, --dir=/data/$(POD_NAME)]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: CAIRN_POD_CREDENTIALS, value: /data/credentials/$(POD_NAME)}
            - {name: CAIRN_POD_SECURITY, value: "enforced"}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: meta
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          # `kubectl exec ... cairn upgrade finalize` writes its backup here. The root filesystem is read-only.
          workingDir: /data
          args:
            - meta
            - --dir=/data/$(POD_NAME)
            - --listen=0.0.0.0:7400
            - --advertise=$(POD_NAME).cairn-meta:7400
            - --peers=cairn-meta-0.cairn-meta:7400
            - --credentials=$(CAIRN_POD_CREDENTIALS)/meta
            # For a cluster whose security is not enforced. No value tells that: an upgraded cluster keeps its mode.
            - --insecure-listen
            - --metrics=0.0.0.0:7490
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: CAIRN_POD_CREDENTIALS, value: /data/credentials/$(POD_NAME)}
            - {name: CAIRN_POD_SECURITY, value: "enforced"}
            # For the probe and for `kubectl exec`.
            - {name: CAIRN_CREDENTIALS, value: $(CAIRN_POD_CREDENTIALS)/admin}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
          ports:
            - {name: meta, containerPort: 7400}
            - {name: metrics, containerPort: 7490}
          # An upgrade stops the next member only once this one votes again.
          startupProbe:
            exec: {command: [cairn, ready, meta]}
            periodSeconds: 2
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: meta}
          livenessProbe:
            tcpSocket: {port: meta}
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            # A new member checks here whether a cluster already exists.
            - {name: cluster, mountPath: /data/cluster, readOnly: true}
      volumes:
        # Exists once the cluster has bootstrapped: the pool Job creates it.
        - name: cluster
          configMap: {name: cairn-cluster, optional: true}
        - name: data
          hostPath: {path: /var/lib/cairn/meta, type: DirectoryOrCreate}
---
# Creates the first pool as soon as there are enough OSDs. A Job is immutable, so its name has a hash of its whole spec.
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-pool-0fd98481
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: pool
spec:
  ttlSecondsAfterFinished: 3600
  # What it waits for may take long.
  backoffLimit: 1000000
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: cairn
        app.kubernetes.io/instance: cairn
        app.kubernetes.io/version: "0.1.0"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: pool
    spec:
      enableServiceLinks: false
      serviceAccountName: cairn-pool
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      volumes:
        - name: files
          configMap: {name: cairn-pool}
        - name: enrol
          projected:
            sources:
              # The API server accepts this token for nothing but a TokenReview.
              - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
              # The first metadata member creates it.
              - configMap: {name: cairn-roots, optional: true}
      # Before there is a pool, so that no cluster without the mark has data.
      initContainers:
        - name: enrol
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [pod-identity, enrol, "$(NODE_NAME)", --confirm]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
            - {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
            - {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: enrol, mountPath: /enrol, readOnly: true}
        - name: begun
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [status, --wait]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
        - name: mark
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: [apply, --filename=/files/mark.yaml, --kubeconfig=/files/kubeconfig]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: files, mountPath: /files}
      containers:
        - name: pool
          image: cairn.local/cairn:0.1.0
          imagePullPolicy: IfNotPresent
          args: ["pool","create","default","--size=3","--failure-domain=osd","--if-not-exists","--wait"]
          env:
            - name: CAIRN_META
              value: "cairn-meta-0.cairn-meta:7400,cairn-meta-clients:7400"
            - {name: CAIRN_CREDENTIALS, value: /dev/shm/credentials}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.cairn.dev
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]

# Each start of the container leaves a line in three places. That in its own filesystem ends with the container, that in
# the emptyDir with the pod, and that in the hostPath stays on the node.
#   kubectl exec diary -- kill 1; kubectl logs diary
apiVersion: v1
kind: Pod
metadata:
  name: diary
spec:
  containers:
    - name: diary
      image: busybox
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -c
        - |
          trap 'date >> /node/stops; exit' TERM
          for place in tmp pod node; do date >> /$place/starts; done
          echo container=$(wc -l < /tmp/starts) pod=$(wc -l < /pod/starts) node=$(wc -l < /node/starts)
          sleep infinity & wait
      volumeMounts: [{name: pod, mountPath: /pod}, {name: node, mountPath: /node}]
  volumes:
    # A pod that writes more is evicted.
    - {name: pod, emptyDir: {sizeLimit: 1Mi}}
    - {name: node, hostPath: {path: /var/tmp/diary, type: DirectoryOrCreate}}

# Each start of the container appends a line in three places. The container's filesystem lasts as long as the container,
# the emptyDir as long as the pod, and the hostPath stays on the node.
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

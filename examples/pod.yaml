apiVersion: v1
kind: Pod
metadata:
  name: shell
spec:
  # `sleep` ignores SIGTERM when it runs as process 1.
  terminationGracePeriodSeconds: 1
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "infinity"]
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data

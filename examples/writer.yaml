# A claim, and a pod that writes to it continuously. Each round writes 64 KiB with fsync to a separate file, reads it
# back, and prints one line, or ERROR if the write failed. `/data/sums` has every file's checksum. The pod pauses while
# the file `/data/pause` exists.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: writer-data
spec:
  storageClassName: cairn-block
  accessModes:
    - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: writer
  labels:
    app: writer
spec:
  terminationGracePeriodSeconds: 2
  containers:
    - name: writer
      image: busybox
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -c
        - |
          trap 'exit 0' TERM
          n=0
          while true; do
            while [ -e /data/pause ]; do sleep 0.1; done
            n=$((n + 1))
            file=/data/block-$((n % 500))
            if dd if=/dev/urandom of="$file" bs=64k count=1 conv=fsync 2>/tmp/error; then
              sum=$(sha256sum "$file" | cut -d' ' -f1)
              echo "$sum $file" >> /data/sums && echo "wrote $n $sum"
            else
              echo "ERROR $n $(cat /tmp/error)"
            fi
            sleep 0.02
          done
      volumeMounts:
        - name: data
          mountPath: /data
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: writer-data

# A node that is kept for those who need it. The label draws this pod there, the taint keeps all others away:
#   kubectl label node NODE accelerator=gpu
#   kubectl taint node NODE accelerator=gpu:NoSchedule
apiVersion: v1
kind: Pod
metadata:
  name: training
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "infinity"]
  nodeSelector:
    accelerator: gpu
  tolerations:
    - {key: accelerator, value: gpu, effect: NoSchedule}

# A pod for a reserved node. The label selects the node, and the taint keeps other pods off it:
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

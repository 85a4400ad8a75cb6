# A pod that reads a ConfigMap and a Secret. You can apply it in several namespaces (`-n`); each gets its own objects.
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
data:
  COLOUR: green
---
apiVersion: v1
kind: Secret
metadata:
  name: settings
stringData:
  password: sesame
---
apiVersion: v1
kind: Pod
metadata:
  name: configured
  labels:
    tier: back
  annotations:
    example.com/contact: the night shift
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "infinity"]
      envFrom:
        - configMapRef: {name: settings}
      volumeMounts:
        - {name: secret, mountPath: /secret}
  volumes:
    - name: secret
      secret: {secretName: settings}

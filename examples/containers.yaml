# One pod, three containers: the first prepares a page, the second serves it, the third can fetch it from localhost.
#   kubectl exec together -c visitor -- wget -qO- localhost:8080
apiVersion: v1
kind: Pod
metadata:
  name: together
  labels: {app: together}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {fsGroup: 2000}
  initContainers:
    - name: prepare
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sh", "-c", "echo $POD at $ADDRESS > /www/index.html"]
      env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
      volumeMounts: [{name: www, mountPath: /www}]
  containers:
    - name: server
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sh", "-c", "touch /www/alive; exec httpd -f -p 8080 -h /www"]
      ports: [{name: http, containerPort: 8080}]
      startupProbe: {tcpSocket: {port: http}, periodSeconds: 1, failureThreshold: 60}
      # Not ready without the page; restarted without /www/alive.
      readinessProbe: {httpGet: {path: /index.html, port: http}, periodSeconds: 1, timeoutSeconds: 5}
      livenessProbe: {httpGet: {path: /alive, port: http}, periodSeconds: 1, timeoutSeconds: 5}
      resources:
        requests: {cpu: 50m}
        limits: {cpu: 500m, memory: 32Mi}
      securityContext:
        runAsUser: 1000
        runAsNonRoot: true
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts: [{name: www, mountPath: /www}]
    - name: visitor
      image: busybox
      imagePullPolicy: IfNotPresent
      command: ["sleep", "infinity"]
      securityContext: {runAsGroup: 3000}
      volumeMounts: [{name: www, mountPath: /www}, {name: about, mountPath: /about}]
  volumes:
    - {name: www, emptyDir: {}}
    - name: about
      downwardAPI:
        items:
          - {path: labels, fieldRef: {fieldPath: metadata.labels}}
          - {path: memory, resourceFieldRef: {containerName: server, resource: limits.memory, divisor: 1Mi}}

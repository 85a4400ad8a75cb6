{{- $credentials := dict "root" $ "role" "node" -}}
# Exports volumes as block devices on every node. The keeper holds the devices' descriptors, so a restart of the attach
# daemon only pauses I/O. In both DaemonSets a new pod starts beside the old one and takes over.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-keeper
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "keeper") | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: keeper
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: {{ .Values.priorityClasses.node }}
      tolerations:
        - operator: Exists
      # The wait for a successor, and then up to 15 s for a filesystem that is frozen for a snapshot.
      terminationGracePeriodSeconds: 50
      containers:
        - name: keeper
          {{- include "cairn.image" . | nindent 10 }}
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
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "attach") | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: attach
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      serviceAccountName: cairn-attach
      {{- include "cairn.located" $credentials | nindent 6 }}
      priorityClassName: {{ .Values.priorityClasses.node }}
      tolerations:
        - operator: Exists
      containers:
        - name: attach
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - attach
            - --node=$(NODE_NAME)
            - --socket=/run/cairn/attach.sock
            - --keeper-socket=/run/cairn/keeper.sock
            - --dir={{ .Values.dataDir }}/attach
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
            {{- if include "cairn.keySecret" . }}
            # For the commands that `kubectl cairn --node` runs here. The daemon does not read it.
            - {name: CAIRN_KEY_FILE, value: /etc/cairn/keys}
            {{- end }}
            {{- include "cairn.env" . | nindent 12 }}
            {{- include "cairn.credentialsEnv" $credentials | nindent 12 }}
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
            {{- include "cairn.credentialsMounts" $credentials | nindent 12 }}
            - {name: place, mountPath: /place, readOnly: true}
            # The host's /dev: loop devices that are created later appear only there.
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: attach, mountPath: {{ .Values.dataDir }}/attach}
            # Before Linux 6.4 the nbd driver answers only in the host's network namespace.
            - {name: proc, mountPath: /host/proc, readOnly: true}
            {{- if include "cairn.keySecret" . }}
            - {name: keys, mountPath: /etc/cairn/keys, readOnly: true}
            {{- end }}
      volumes:
        {{- if include "cairn.keySecret" . }}
        {{- include "cairn.keyVolume" . | nindent 8 }}
        {{- end }}
        {{- include "cairn.credentialsVolumes" $credentials | nindent 8 }}
        - {name: place, emptyDir: {}}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        - name: attach
          hostPath: {path: {{ .Values.dataDir }}/attach, type: DirectoryOrCreate}

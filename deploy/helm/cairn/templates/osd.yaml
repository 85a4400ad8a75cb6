{{- range $set := .Values.osds }}
{{- $part := printf "osd-%s" $set.name }}
---
# The OSDs of each node, one container for each disk. Who an OSD is stands on its disk: a pod that comes back is the same one.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-{{ $part }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "cairn.labels" $ | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" $part) | nindent 6 }}
  # One node after the other, each only once the one before has every write that it missed (the startup probe).
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $part }}
    spec:
      {{- include "cairn.pod" $ | nindent 6 }}
      {{- include "cairn.located" $ | nindent 6 }}
      priorityClassName: {{ $.Values.priorityClasses.node }}
      {{- with $set.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $set.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        {{- range $i, $disk := $set.disks }}
        - name: osd-{{ $i }}
          {{- include "cairn.image" $ | nindent 10 }}
          args:
            - osd
            {{- if $disk.device }}
            - --device={{ $disk.device }}
            {{- else }}
            - --device=/data/{{ $set.name }}-{{ $i }}.img
            - --size={{ $disk.size }}
            {{- end }}
            - --device-class={{ $disk.class | default "ssd" }}
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            - --insecure-listen
            - --metrics=127.0.0.1:{{ add 7490 $i }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:{{ add 7410 $i }}
            {{- include "cairn.env" $ | nindent 12 }}
          ports:
            - {name: osd-{{ $i }}, containerPort: {{ add 7410 $i }}}
          startupProbe:
            exec: {command: [cairn, ready, osd]}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 1000000
          readinessProbe:
            tcpSocket: {port: osd-{{ $i }}}
          livenessProbe:
            tcpSocket: {port: osd-{{ $i }}}
            failureThreshold: 6
          securityContext:
            {{- if $disk.device }}
            # A block device of the machine is open to nobody else.
            privileged: true
            {{- else }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL], add: [SYS_RESOURCE]}
            seccompProfile: {type: RuntimeDefault}
            {{- end }}
          {{- with $set.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: place, mountPath: /place, readOnly: true}
            {{- if $disk.device }}
            - {name: dev, mountPath: /dev}
            {{- else }}
            - {name: data, mountPath: /data}
            {{- end }}
        {{- end }}
      volumes:
        - {name: place, emptyDir: {}}
        - name: data
          hostPath: {path: {{ $.Values.dataDir }}/osd, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
{{- end }}

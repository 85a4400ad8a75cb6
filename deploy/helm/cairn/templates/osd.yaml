{{- $credentials := dict "root" $ "role" "osd" }}
{{- range $set := .Values.osds }}
{{- $part := printf "osd-%s" $set.name }}
{{- /* One container for each disk. A file is named after its entry, so that another entry's count does not rename it. */}}
{{- $disks := list }}
{{- $slots := list }}
{{- range $entry, $disk := $set.disks }}
{{- range until (int ($disk.count | default 1)) }}
{{- $disks = append $disks (dict "entry" $entry "size" $disk.size "class" ($disk.class | default "ssd")) }}
{{- $slots = append $slots (ternary nil (omit $disk "count") (hasKey $disk "size")) }}
{{- end }}
{{- end }}
{{- if gt (len $disks) 64 }}{{ fail (printf "the OSD set %s has more than 64 disks; split it" $set.name) }}{{ end }}
---
# The OSDs of each node, one container per disk. An OSD's identity is on its disk, so a new pod runs the same OSDs.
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
  # One node at a time. The startup probe passes once the node's OSDs have caught up.
  updateStrategy:
    {{- if gt (len $.Values.osds) 1 }}
    # Several DaemonSets would roll side by side, so the operator restarts their pods.
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    {{- end }}
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $part }}
    spec:
      {{- include "cairn.pod" $ | nindent 6 }}
      serviceAccountName: cairn-osd
      {{- include "cairn.located" $credentials | nindent 6 }}
      priorityClassName: {{ $.Values.priorityClasses.node }}
      securityContext:
        {{- include "cairn.hostPathAccess" $ | nindent 8 }}
      {{- with $set.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $set.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        {{- range $i, $disk := $disks }}
        - name: osd-{{ $i }}
          {{- include "cairn.image" $ | nindent 10 }}
          args:
            - osd
            {{- if $disk.size }}
            - --device=/data/{{ $set.name }}-{{ $disk.entry }}.img
            - --size={{ $disk.size }}
            {{- else }}
            - --slot={{ $set.name }}-{{ $i }}
            - {{ printf "--slots=%s" (toJson $slots) | quote }}
            {{- end }}
            - --device-class={{ $disk.class }}
            - --meta=$(CAIRN_META)
            - --listen=$(CAIRN_OSD_ADDRESS)
            - --host=$(NODE_NAME)
            - --zone=@/place/zone
            - --rack=@/place/rack
            # For a cluster whose security is not enforced.
            - --insecure-listen
            - --metrics=0.0.0.0:{{ add 7490 $i }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Also for the startup probe.
            - name: CAIRN_OSD_ADDRESS
              value: tcp:[$(POD_IP)]:{{ add 7410 $i }}
            {{- include "cairn.env" $ | nindent 12 }}
            {{- include "cairn.credentialsEnv" $credentials | nindent 12 }}
          ports:
            - {name: osd-{{ $i }}, containerPort: {{ add 7410 $i }}}
            - {name: metrics-{{ $i }}, containerPort: {{ add 7490 $i }}}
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
            {{- if not $disk.size }}
            # Only a privileged container can open the host's block devices.
            privileged: true
            {{- else }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # For PR_SET_IO_FLUSHER: the node's own block devices may wait for this process while memory is short.
            capabilities: {drop: [ALL]{{ if ne (toString $.Values.ioFlusher) "false" }}, add: [SYS_RESOURCE]{{ end }}}
            seccompProfile: {{ $set.seccompProfile | default (dict "type" "RuntimeDefault") | toJson }}
            {{- end }}
          {{- with $set.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            {{- include "cairn.credentialsMounts" $credentials | nindent 12 }}
            - {name: place, mountPath: /place, readOnly: true}
            # The files, and the record of which disk belongs to which container.
            - {name: data, mountPath: /data}
            {{- if not $disk.size }}
            - {name: dev, mountPath: /dev}
            {{- end }}
        {{- end }}
      volumes:
        {{- include "cairn.credentialsVolumes" $credentials | nindent 8 }}
        - {name: place, emptyDir: {}}
        - name: data
          hostPath: {path: {{ $.Values.dataDir }}/osd, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
{{- end }}

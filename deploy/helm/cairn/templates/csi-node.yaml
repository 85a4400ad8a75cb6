{{- $registrar := include "cairn.sidecarEnabled" (dict "root" $ "name" "registrar") }}
{{- $livenessProbe := include "cairn.sidecarEnabled" (dict "root" $ "name" "livenessProbe") }}
{{- $keys := include "cairn.keySecret" . }}
{{- /* It shares its principal and its directory with the node's attach daemon. */}}
{{- $credentials := dict "root" $ "role" "node" }}
# The CSI node plugin formats and mounts volumes. It holds no devices, and can be restarted at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cairn-csi-node
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn.selector" (dict "part" "csi-node") | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi-node
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      # The account may only read two of Cairn's ConfigMaps. Its token is also for the login to Vault.
      serviceAccountName: cairn-csi-node
      # The API server copies each of these fields into the other. A rollback to a chart without the account must remove both.
      serviceAccount: cairn-csi-node
      priorityClassName: {{ .Values.priorityClasses.node }}
      tolerations:
        - operator: Exists
      initContainers:
        {{- include "cairn.enrol" $credentials | nindent 8 }}
      containers:
        - name: csi
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - csi
            - --mode=node
            # The kubelet is told this path, so it is the same as on the node.
            - --endpoint={{ .Values.kubeletDir }}/plugins/csi.cairn.dev/csi.sock
            {{- if not $registrar }}
            - --registration-dir={{ .Values.kubeletDir }}/plugins_registry
            {{- end }}
            - --node=$(NODE_NAME)
            - --attach=/run/cairn/attach.sock
            - --meta=$(CAIRN_META)
            - --health=0.0.0.0:9808
            - --metrics=0.0.0.0:7490
            {{- if $keys }}
            - --key-file=/etc/cairn/keys
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CAIRN_TRIM_INTERVAL
              value: {{ ternary .Values.csi.trimInterval "24h" (hasKey .Values.csi "trimInterval") | quote }}
            {{- include "cairn.env" . | nindent 12 }}
            {{- include "cairn.credentialsEnv" $credentials | nindent 12 }}
          {{- include "cairn.csiProbes" . | nindent 10 }}
          # It mounts filesystems where the kubelet and the pods see them.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            {{- include "cairn.credentialsMounts" $credentials | nindent 12 }}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/cairn}
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            {{- if $keys }}
            - {name: keys, mountPath: /etc/cairn/keys, readOnly: true}
            {{- end }}
        {{- if $registrar }}
        - name: registrar
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ .Values.kubeletDir }}/plugins/csi.cairn.dev/csi.sock
          # Under SELinux, only a privileged container can use the socket of another one.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        {{- end }}
        {{- if $livenessProbe }}
        - name: liveness-probe
          image: {{ .Values.csi.registry }}/{{ .Values.csi.images.livenessProbe }}
          args: [--csi-address=/csi/csi.sock, --health-port=9809]
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
        {{- end }}
      volumes:
        {{- include "cairn.credentialsVolumes" $credentials | nindent 8 }}
        {{- if $keys }}
        {{- include "cairn.keyVolume" . | nindent 8 }}
        {{- end }}
        {{- if or $registrar $livenessProbe }}
        - name: plugin
          hostPath: {path: {{ .Values.kubeletDir }}/plugins/csi.cairn.dev, type: DirectoryOrCreate}
        {{- end }}
        {{- if $registrar }}
        - name: registration
          hostPath: {path: {{ .Values.kubeletDir }}/plugins_registry, type: Directory}
        {{- end }}
        - name: kubelet
          hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: run
          hostPath: {path: /run/cairn, type: DirectoryOrCreate}

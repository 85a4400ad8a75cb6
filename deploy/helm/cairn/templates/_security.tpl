{{/* The mode of a new cluster. --reuse-values may lack the block, and YAML reads a bare `off` as false. */}}
{{- define "cairn.securityMode" -}}
{{- if has (toString (dig "mode" "enforced" (.Values.security | default dict))) (list "off" "false") }}off{{ else }}enforced{{ end }}
{{- end }}

{{/* For both containers of a metadata member. The directory has the subdirectories `meta` and `admin`. */}}
{{- define "cairn.memberEnv" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- {name: CAIRN_POD_CREDENTIALS, value: /data/credentials/$(POD_NAME)}
- {name: CAIRN_POD_SECURITY, value: {{ include "cairn.securityMode" . | quote }}}
{{- end }}

{{/*
The credential directory of a pod: (dict "root" $ "role" ROLE). With `role` it is that role's directory on the node. Without,
it is in /dev/shm, which the pod's containers share; an emptyDir would make `kubectl drain` ask for --delete-emptydir-data.
*/}}
{{- define "cairn.credentialsEnv" -}}
- {name: CAIRN_CREDENTIALS, value: {{ if .role }}/credentials{{ else }}/dev/shm/credentials{{ end }}}
- {name: CAIRN_ENROL_TOKEN, value: /enrol/token}
- {name: CAIRN_ENROL_ROOTS, value: /enrol/ca.pem}
{{- end }}

{{- define "cairn.credentialsMounts" -}}
- {name: enrol, mountPath: /enrol, readOnly: true}
{{- if .role }}
- {name: credentials, mountPath: /credentials}
{{- end }}
{{- end }}

{{- define "cairn.credentialsVolumes" -}}
- name: enrol
  projected:
    sources:
      # The API server accepts this token for nothing but a TokenReview.
      - serviceAccountToken: {path: token, audience: enrol.cairn.dev, expirationSeconds: 3600}
      # The first metadata member creates it.
      - configMap: {name: cairn-roots, optional: true}
{{- if .role }}
- name: credentials
  hostPath: {path: {{ .root.Values.dataDir }}/credentials/{{ .role }}, type: DirectoryOrCreate}
{{- end }}
{{- end }}

{{/* The init container that waits for the pod's certificate if the cluster requires one. `confirm`: also for a member. */}}
{{- define "cairn.enrol" -}}
- name: enrol
  {{- include "cairn.image" .root | nindent 2 }}
  args: [pod-identity, enrol, "$(NODE_NAME)"{{ if .confirm }}, --confirm{{ end }}]
  env:
    - name: NODE_NAME
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    {{- include "cairn.env" .root | nindent 4 }}
    {{- include "cairn.credentialsEnv" . | nindent 4 }}
  securityContext:
    {{- include "cairn.unprivileged" . | nindent 4 }}
    {{- if .role }}
    {{- include "cairn.hostPathAccess" .root | nindent 4 }}
    {{- end }}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  volumeMounts:
    {{- include "cairn.credentialsMounts" . | nindent 4 }}
{{- end }}

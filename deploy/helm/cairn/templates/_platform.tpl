{{/*
Fields of a pod's securityContext, for a pod with an unprivileged container that uses a hostPath. The kubelet does not relabel a
hostPath, so SELinux denies it to the default container type. Nodes without SELinux ignore the fields.
*/}}
{{- define "cairn.hostPathAccess" -}}
{{- $type := dig "type" "spc_t" (.Values.seLinux | default dict) -}}
seLinuxOptions: {{ if $type }}{type: {{ $type | quote }}}{{ else }}{}{{ end }}
{{- end }}

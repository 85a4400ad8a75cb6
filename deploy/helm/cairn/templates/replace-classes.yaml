{{- /*
Kubernetes refuses changes to the parameters of a class. This hook deletes a class that is to change, and Helm creates it again.
The snapshot classes are not listed: no value changes their immutable fields.
*/}}
{{- $classes := list (dict "kind" "StorageClass" "name" .Values.storageClass.name "fields" (include "cairn.storageClassFields" . | fromYaml)) }}
{{- if include "cairn.hasAttributesClasses" . }}
{{- range .Values.volumeAttributesClasses.classes }}
{{- $classes = append $classes (dict "kind" "VolumeAttributesClass" "name" .name "fields" (include "cairn.attributesClassFields" . | fromYaml)) }}
{{- end }}
{{- end }}
{{- /* `lookup` finds nothing without a cluster, not even an empty list, so `helm template` renders no hook. */}}
{{- if lookup "storage.k8s.io/v1" "StorageClass" "" "" }}
{{- /* A rollback runs the hooks of the revision that it returns to, which cannot know what has changed since. */}}
{{- $events := "pre-rollback" }}
{{- range $class := $classes }}
{{- with $live := lookup "storage.k8s.io/v1" $class.kind "" $class.name }}
{{- range $field, $value := $class.fields }}
{{- if or $live.metadata.deletionTimestamp (ne (toJson $value) (toJson (get $live $field))) }}
{{- $events = "pre-upgrade,pre-rollback" }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $hook := dict "root" $ "events" $events "weight" "-1" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ .Release.Namespace }}
  {{- include "cairn.replaceClassesMetadata" $hook | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "cairn.replaceClassesMetadata" $hook | nindent 2 }}
rules:
  {{- range $classes }}
  - {apiGroups: [storage.k8s.io], resources: [{{ lower .kind }}es], resourceNames: [{{ quote .name }}], verbs: [get, patch, delete]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "cairn.replaceClassesMetadata" $hook | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cairn-replace-classes}
subjects:
  - {kind: ServiceAccount, name: cairn-replace-classes, namespace: {{ .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  namespace: {{ .Release.Namespace }}
  {{- include "cairn.replaceClassesMetadata" (set $hook "weight" "0") | nindent 2 }}
spec:
  # Less than Helm's default timeout: once Helm has given up, nothing would create a deleted class again.
  activeDeadlineSeconds: 240
  backoffLimit: 2
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "cairn.labels" . | nindent 8 }}
        app.kubernetes.io/component: replace-classes
    spec:
      {{- include "cairn.pod" . | nindent 6 }}
      serviceAccountName: cairn-replace-classes
      restartPolicy: Never
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532}
      containers:
        - name: replace-classes
          {{- include "cairn.image" . | nindent 10 }}
          args:
            - replace-classes
            {{- range $classes }}
            - {{ toJson . | toJson }}
            {{- end }}
          {{- include "cairn.jobRest" . | nindent 10 }}
{{- end }}

{{- define "cairn.replaceClassesMetadata" -}}
name: cairn-replace-classes
labels:
  {{- include "cairn.labels" .root | nindent 2 }}
annotations:
  helm.sh/hook: {{ .events }}
  helm.sh/hook-weight: {{ quote .weight }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

# A fixed address for the metadata service. The members' own names resolve to pod addresses, and DNS caches keep those for up
# to 30 s after a pod was replaced. A client that fails to reach a member by name tries this address next.
apiVersion: v1
kind: Service
metadata:
  name: cairn-meta-clients
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "cairn.selector" (dict "part" "meta") | nindent 4 }}
  ports:
    - {name: meta, port: 7400}

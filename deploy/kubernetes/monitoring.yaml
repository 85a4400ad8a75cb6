# Lets a Prometheus of the Prometheus Operator, in the namespace `monitoring`, scrape Cairn. Made from deploy/helm/cairn by `cargo xtask chart --write`.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cairn-metrics
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: 7490}
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: "monitoring"
---
# The credential `viewer:prometheus`. The metadata members write it into this Secret, and renew it.
apiVersion: v1
kind: Secret
metadata:
  name: cairn-prometheus
  namespace: cairn
  labels:
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cairn
  namespace: cairn
  labels:
    app.kubernetes.io/instance: cairn
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/part-of: cairn
    app.kubernetes.io/version: 0.1.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/part-of: cairn
  podMetricsEndpoints:
    - scheme: https
      interval: 15s
      # The label `namespace` of a volume's series is that of its claim, not of Cairn's pod.
      honorLabels: true
      tlsConfig:
        serverName: metrics.cairn
        ca:
          secret: {name: cairn-prometheus, key: ca.pem}
        cert:
          secret: {name: cairn-prometheus, key: cert.pem}
        keySecret: {name: cairn-prometheus, key: key.pem}
      relabelings:
        # The ports of one pod need different names, so `port` cannot select those of the OSDs.
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_port_name], regex: "metrics(-[0-9]+)?"}
        - {action: replace, targetLabel: job, replacement: cairn}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
        - action: replace
          targetLabel: daemon
          sourceLabels: [__meta_kubernetes_pod_name, __meta_kubernetes_pod_container_name]
          separator: /

# To try Cairn on one machine (kind, minikube, k3s): helm install ... -f one-node.yaml
# All copies are files on the same host, so losing that machine loses the data.
meta:
  replicas: 1
osds:
  - name: default
    disks:
      - size: 10Gi
      - size: 10Gi
      - size: 10Gi
pool:
  failureDomain: osd
csi:
  replicas: 1

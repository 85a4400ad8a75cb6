# The control plane, cluster DNS, and the bridge that joins the nodes. There is no route to any other network.
. "$CLUSTER/scripts/common.sh"
isolate
cd "$HERE"

ip link add br0 address 02:00:00:00:00:fe type bridge
ip address add $CONTROL_PLANE/24 dev br0
ip link set br0 up
for n in $(seq $MAX_NODES); do echo "route add 10.244.$n.0/24 via 10.98.0.$n"; done | ip -batch -

# Admin commands run here, and find the metadata members as a pod does.
resolver=$(readlink -m /etc/resolv.conf)
case $resolver in /run/*) mkdir -p "${resolver%/*}" && touch "$resolver" ;; esac
cover "$resolver" "nameserver $CONTROL_PLANE
search cairn.svc.cluster.local svc.cluster.local cluster.local
options ndots:5"

# Runs no container. It unpacks each image once, and a new node starts with hard links to its files.
cat > containerd.toml << END
version = 2
root = "$HERE/images"
state = "/run/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
END
supervise containerd --config=containerd.toml
supervise etcd --data-dir=etcd --logger=zap

if [ ! -e super-admin.conf ]; then
    cat > kubeadm.yaml << END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $CONTROL_PLANE}
nodeRegistration: {name: $NAME, criSocket: "unix:///run/containerd/containerd.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version --output=short)
certificatesDir: $HERE/pki
encryptionAlgorithm: ECDSA-P256
networking: {serviceSubnet: 10.96.0.0/16}
END
    kubeadm init phase certs all --config=kubeadm.yaml
    kubeadm init phase kubeconfig all --config=kubeadm.yaml --kubeconfig-dir="$HERE"
fi

supervise kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$CONTROL_PLANE \
    --service-cluster-ip-range=10.96.0.0/16 --allow-privileged --authorization-mode=Node,RBAC \
    --enable-admission-plugins=NodeRestriction --client-ca-file=pki/ca.crt \
    --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key \
    --kubelet-client-certificate=pki/apiserver-kubelet-client.crt --kubelet-client-key=pki/apiserver-kubelet-client.key \
    --kubelet-preferred-address-types=InternalIP --service-account-issuer=https://kubernetes.default.svc.cluster.local \
    --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key
until kubectl --kubeconfig=super-admin.conf --cache-dir=/run/kubectl get --raw=/readyz > /dev/null 2>&1; do sleep 0.5; done

# A silent node is NotReady after 20 s instead of 50 s. Recovery times count from then.
supervise kube-controller-manager --kubeconfig=controller-manager.conf --leader-elect=false --secure-port=0 \
    --use-service-account-credentials --service-account-private-key-file=pki/sa.key --root-ca-file=pki/ca.crt \
    --flex-volume-plugin-dir=/run/flex --node-monitor-grace-period=20s --node-monitor-period=2s \
    --kube-api-qps=200 --kube-api-burst=400
supervise kube-scheduler --kubeconfig=scheduler.conf --leader-elect=false --secure-port=0

# The cache times are kubeadm's.
cat > Corefile << END
.:53 {
    bind $CONTROL_PLANE
    errors
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $HERE/super-admin.conf kubernetes-super-admin@kubernetes
        pods insecure
        ttl 30
    }
    cache 30
}
END
supervise coredns -conf Corefile
stay

# A node: containerd, the kubelet and kube-proxy. /var/lib and /var/log survive a reboot.
. "$CLUSTER/scripts/common.sh"
number=${NAME#node-}
address=10.98.0.$number

read -r control_plane _ < "$CLUSTER/control-plane/stat"
switch=/proc/$control_plane/ns/net
ip link add eth0 address "02:00:00:00:00:$(printf %02x "$number")" type veth peer name "$NAME" netns "$switch"
nsenter --net="$switch" ip link set "$NAME" master br0 up
ip address add "$address/24" dev eth0
ip link set eth0 up
ip route add default via $CONTROL_PLANE
for n in $(seq $MAX_NODES); do
    [ "$n" = "$number" ] || echo "route add 10.244.$n.0/24 via 10.98.0.$n"
done | ip -batch -
echo 1 > /proc/sys/net/ipv4/ip_forward

isolate
cd "$HERE"
mount -n --bind lib /var/lib
mount -n --bind log /var/log

# The new /sys shows this node's network devices, and its own cgroup as the root of each hierarchy.
hierarchies=$(awk '$2 ~ /^\/sys\/fs\/cgroup/ { print $2, $3, $4 }' /proc/self/mounts)
links=$(find /sys/fs/cgroup -maxdepth 1 -type l -printf '%l %p\n')
umount -n -l /sys
mount -n -t sysfs sysfs /sys
echo "$hierarchies" | while read -r point type options; do
    [ "$type" = tmpfs ] && options=mode=755
    mkdir -p "$point"
    mount -n -t "$type" -o "$(echo "$options" | sed 's/,release_agent=[^,]*//')" "$type" "$point"
done
echo "$links" | while read -r target link; do [ -z "$link" ] || ln -s "$target" "$link"; done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # With cgroup v2, only a cgroup without processes can give controllers to its children.
    mkdir /sys/fs/cgroup/init
    echo $$ > /sys/fs/cgroup/init/cgroup.procs
    sed 's/[^ ][^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers > /run/controllers
    read -r controllers < /run/controllers
    echo "$controllers" > /sys/fs/cgroup/cgroup.subtree_control
fi

# The kubelet would set these for the whole machine, unless they already have its values.
cover /proc/sys/vm/overcommit_memory 1
cover /proc/sys/vm/panic_on_oom 0
cover /proc/sys/kernel/panic 10
cover /proc/sys/kernel/panic_on_oops 1
[ ! -d /proc/sys/kernel/keys ] || cover /proc/sys/kernel/keys/root_maxkeys 1000000
[ ! -d /proc/sys/kernel/keys ] || cover /proc/sys/kernel/keys/root_maxbytes 25000000
cover /proc/sys/kernel/random/boot_id "$(cat /proc/sys/kernel/random/uuid)"
mount -n --make-rshared /

mkdir -p cni
cat > cni/pods.conflist << END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
    "type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
    "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24"}
}]}
END
cat > containerd.toml << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "cairn.local/busybox:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$HERE/cni"}
END
cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509: {clientCAFile: $CLUSTER/control-plane/pki/ca.crt}
authorization: {mode: AlwaysAllow}
clusterDNS: [$CONTROL_PLANE]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -H -n)
volumePluginDir: /var/lib/kubelet/flex
# The lease is renewed every 5 s.
nodeLeaseDurationSeconds: 20
# The machine's disk may be nearly full, and a deleted image cannot be pulled again.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END
[ -s kubelet.conf ] || kubeconfig "system:node:$NAME" --org=system:nodes > kubelet.conf
[ -s kube-proxy.conf ] || kubeconfig system:kube-proxy > kube-proxy.conf

supervise containerd --config=containerd.toml
# A conntrack value of 0 leaves the machine's setting alone.
supervise kube-proxy --kubeconfig=kube-proxy.conf --proxy-mode=iptables --cluster-cidr=10.244.0.0/16 --oom-score-adj=0 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done
supervise kubelet --config=kubelet.yaml --kubeconfig=kubelet.conf --node-ip="$address"
stay

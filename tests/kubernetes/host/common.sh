# Shared by control-plane.sh and node.sh. Each of them runs as the first process of new namespaces, with CLUSTER (the
# cluster's directory), NAME and HERE (its own name and directory) in the environment and the programs on the PATH.
set -eu

CONTROL_PLANE=10.98.0.254
MAX_NODES=20

# A copy of another test's mount would keep its device busy. NEEDED lists the directories that must stay visible.
awk '$1 ~ /^\/dev\/(loop|nbd|ublk)/ || $3 ~ /^fuse/ || $2 ~ /^\/(tmp|var\/tmp|run|var\/lib)\// { print $2 }' /proc/self/mounts |
    sort -r | while read -r point; do
    point=$(printf %b "$point")
    case ":$NEEDED" in *":${point%/}/"*) continue ;; esac
    # Its owner may have removed it meanwhile.
    umount -n -l -c "$point" 2> /dev/null || true
done

# While /proc is still the machine's, this gives the process id that the harness sees.
read -r stat < /proc/self/stat
echo "$stat" > "$HERE/stat"
echo "$NAME" > /proc/sys/kernel/hostname
ip link set lo up

isolate() {
    mount -n -t proc proc /proc
    mount -n -t tmpfs -o mode=755 tmpfs /run
}

# Makes a file show this text, in this mount namespace only.
cover() {
    copy=/run/covered/$(echo "$1" | tr / _)
    mkdir -p /run/covered
    echo "$2" > "$copy"
    mount -n --bind "$copy" "$1"
}

# Runs a daemon, and restarts it as systemd would.
supervise() {
    (while :; do "$@" || true; sleep 1; done) >> "$HERE/log/$1.log" 2>&1 &
}

# Reaps orphans until the harness closes standard input or dies. All other processes end with this one.
stay() {
    touch "$HERE/booted"
    exec 3<&0
    if [ -n "${KEEP:-}" ]; then sleep infinity & else cat <&3 & fi
    wait $!
}

# A kubeconfig with a client certificate: kubeconfig USER [FLAG...]
kubeconfig() {
    kubeadm kubeconfig user --config="$CLUSTER/control-plane/kubeadm.yaml" --client-name "$@"
}

#!/bin/sh
# kubectl, helm, cairn or ginkgo for the test cluster, by the name of the link to this file. LIMIT is a timeout in seconds.
set -eu
cluster=$(dirname "$(readlink -f "$0")")/..
cluster=$(readlink -f "$cluster")
name=${0##*/}
read -r pid _ < "$cluster/control-plane/stat"
unset HTTP_PROXY HTTPS_PROXY http_proxy https_proxy XDG_CACHE_HOME XDG_CONFIG_HOME XDG_DATA_HOME
export HOME="$cluster/home" KUBECONFIG="$cluster/control-plane/super-admin.conf"
mounts=
if [ "$name" = cairn ]; then
    if [ ! -s "$cluster/members" ]; then
        "$cluster/kubectl" get statefulset cairn-meta --namespace=cairn > "$cluster/members.$$" \
            --output='jsonpath={.spec.template.spec.containers[0].env[?(@.name=="CAIRN_META")].value}'
        mv "$cluster/members.$$" "$cluster/members"
    fi
    CAIRN_META=$(cat "$cluster/members")
    # A member's admin credential, from its node's disk, so that no node has to run. Release 0.1.0 has none.
    newest=$(ls -t "$cluster"/node-*/lib/cairn/meta/credentials/*/admin/cert.pem 2> /dev/null | head -n 1)
    CAIRN_CREDENTIALS=${newest%/cert.pem}
    export CAIRN_META CAIRN_CREDENTIALS
    # For its resolv.conf.
    mounts=--mount
fi
exec ${LIMIT:+timeout --foreground --verbose $LIMIT} nsenter --target="$pid" --net $mounts "$cluster/bin/$name" "$@"

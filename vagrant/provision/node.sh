#!/usr/bin/env bash
# Provisions a node, depending on CLUSTER: with the package and an HTTP server, or with a cluster that runs
# Naru from its manifests. Idempotent.
#
#   ADDRESS         this node's address on the host-only network
#   AGENT_ARGS      further arguments of the package's agent, if any
#   CLUSTER         none, k3s or kubeadm
#   CONTROL_PLANE   the address of the node that runs the API server
#   PODS            the pod CIDR
#   SHARED          the folder that the host shares, /vagrant by default
#   VIP             the address of the service that all nodes serve, or the first of a cluster's pool
set -euo pipefail

export ADDRESS CLUSTER=${CLUSTER:-none} CONTROL_PLANE PODS VIP
SHARED=${SHARED:-/vagrant}
PROVISION=$SHARED/provision
# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

LAN=$(interface_of "$ADDRESS")
export LAN SHARED PROVISION

install_package() {
    local deb=$SHARED/naru.deb
    [[ -f $deb ]] || die "there is no package to install; on the host: cargo xtask testbed"
    say "installing $(dpkg-deb --field "$deb" Package Version | tr '\n' ' ')"
    # dpkg is fast and needs no mirror if all dependencies are installed. The configuration is
    # rewritten below, regardless of manual changes.
    dpkg --force-confold --install "$deb" || apt-get install --yes --quiet "$deb"
}

configure() {
    local args="--interface $LAN${AGENT_ARGS:+ $AGENT_ARGS}"
    install -m 0600 "$SHARED/gossip.key" /etc/naru/gossip.key
    args+=" --gossip-key /etc/naru/gossip.key"
    cat >/etc/naru/naru.env <<END
# Written by the provisioning of the testbed.
NARU_ARGS="--manifests /etc/naru/manifests $args"
END
    install -m 0644 "$SHARED/manifests/nodes.yaml" /etc/naru/manifests/
}

start() {
    systemctl daemon-reload
    systemctl enable --quiet naru
    systemctl restart naru
    wait_for 240 "the agent answers" naru status
    say "serving by $LAN"
}

# Follows docs/k3s.md.
apply_manifests() {
    kubectl apply -f "$SHARED/naru.yaml"
    kubectl -n naru-system set env deployment/naru-controller "NARU_ADDRESSES=$VIP-${VIP%.*}.20"
    kubectl -n naru-system rollout status --timeout 10m deployment/naru-controller
    kubectl -n naru-system rollout status --timeout 10m daemonset/naru-agent
}

case $CLUSTER in
none)
    install_package
    configure
    bash "$PROVISION/server.sh"
    start
    ;;
k3s | kubeadm)
    [[ -f $SHARED/naru.tar ]] || die "there is no image to import; on the host: cargo xtask image"
    bash "$PROVISION/$CLUSTER.sh"
    if [[ $ADDRESS == "$CONTROL_PLANE" ]]; then
        apply_manifests
    fi
    ;;
*) die "CLUSTER=$CLUSTER: choose of none, k3s, kubeadm" ;;
esac

#!/usr/bin/env bash
# Provisions a node: installs the package, its manifests and its service, and then a cluster or a
# standalone HTTP server, depending on CLUSTER. Idempotent.
#
#   ADDRESS         this node's address on the host-only network
#   AGENT_ARGS      further arguments of the agent, if any
#   CLUSTER         none, k3s or kubeadm
#   CONTROL_PLANE   the address of the node that runs the API server
#   PODS            the pod CIDR
#   VIP             the address of the service that all nodes serve
set -euo pipefail

export ADDRESS CLUSTER=${CLUSTER:-none} CONTROL_PLANE PODS VIP
SHARED=/vagrant
PROVISION=$SHARED/provision
# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

LAN=$(interface_of "$ADDRESS")
export LAN SHARED PROVISION

install_package() {
    local deb=$SHARED/naru.deb
    [[ -f $deb ]] || die "there is no package to install; on the host: cargo xtask package"
    say "installing $(dpkg-deb --field "$deb" Package Version | tr '\n' ' ')"
    # dpkg is fast and needs no mirror if all dependencies are installed. The configuration is
    # rewritten below, regardless of manual changes.
    dpkg --force-confold --install "$deb" || apt-get install --yes --quiet "$deb"
}

configure() {
    local args="--interface $LAN${AGENT_ARGS:+ $AGENT_ARGS}"
    [[ $CLUSTER == none ]] || args+=" --interface flannel.1 --cgroup /sys/fs/cgroup"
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

install_package
configure
case $CLUSTER in
none) bash "$PROVISION/server.sh" ;;
k3s | kubeadm)
    bash "$PROVISION/$CLUSTER.sh"
    bash "$PROVISION/cluster.sh"
    ;;
*) die "CLUSTER=$CLUSTER: choose of none, k3s, kubeadm" ;;
esac
start

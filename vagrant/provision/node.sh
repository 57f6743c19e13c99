#!/usr/bin/env bash
# Provisions a node, depending on CLUSTER: with the package and an HTTP server, or with a cluster and
# `naru install`. Idempotent.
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
PACKAGE=$SHARED/naru.deb
# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

LAN=$(interface_of "$ADDRESS")
export LAN SHARED PROVISION

install_package() {
    say "installing $(dpkg-deb --field "$PACKAGE" Package Version | tr '\n' ' ')"
    # dpkg is fast and needs no mirror if all dependencies are installed. The configuration is
    # rewritten below, regardless of manual changes.
    dpkg --force-confold --install "$PACKAGE" || apt-get install --yes --quiet "$PACKAGE"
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

# Every node runs `naru install`, because a worker may join after the control plane has been provisioned.
install_in_cluster() {
    dpkg-deb --fsys-tarfile "$PACKAGE" | tar --extract --to-stdout ./usr/bin/naru |
        install /dev/stdin /usr/local/bin/naru
    ln -sf naru /usr/local/bin/kubectl-naru
    install -m 0600 /dev/stdin /run/naru-install.conf <<END
apiVersion: v1
kind: Config
clusters: [{name: testbed, cluster: {server: "https://$CONTROL_PLANE:6443", insecure-skip-tls-verify: true}}]
users: [{name: provisioning, user: {token: "$(admin_token)"}}]
contexts: [{name: testbed, context: {cluster: testbed, user: provisioning}}]
current-context: testbed
END
    # A node that is only just joining counts as down, which fails a run.
    local attempt
    for attempt in 1 2 3; do
        if KUBECONFIG=/run/naru-install.conf naru install --addresses "$VIP-${VIP%.*}.20" --timeout 10m; then
            return
        fi
        sleep $((10 * attempt))
    done
    die "naru install has failed three times"
}

[[ -f $PACKAGE ]] || die "there is no package to install; on the host: cargo xtask testbed"
case $CLUSTER in
none)
    install_package
    configure
    bash "$PROVISION/server.sh"
    start
    ;;
k3s | kubeadm)
    bash "$PROVISION/$CLUSTER.sh"
    install_in_cluster
    ;;
*) die "CLUSTER=$CLUSTER: choose of none, k3s, kubeadm" ;;
esac

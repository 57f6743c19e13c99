#!/usr/bin/env bash
# Installs k3s with Flannel: the server on the control plane node, and agents on the others.
# Disables ServiceLB, which Naru replaces, and Traefik, which would take an address.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

# k3s brings its own containerd, Flannel and CNI plugins. Its Kubernetes is that of kubeadm.sh.
VERSION=v1.37.2+k3s1
TOKEN_FILE=/etc/rancher/k3s/tokens.csv

need curl ca-certificates
# The first interface has the same address on every machine, so k3s and Flannel must not use it.
args=(--node-ip "$ADDRESS" --flannel-iface "$LAN")
if [[ $ADDRESS == "$CONTROL_PLANE" ]]; then
    write_token_file "$TOKEN_FILE"
    args=(server "${args[@]}" --advertise-address "$ADDRESS" --cluster-cidr "$PODS"
        --disable servicelb --disable traefik --write-kubeconfig-mode 0644
        --kube-apiserver-arg "token-auth-file=$TOKEN_FILE")
else
    args=(agent "${args[@]}" --server "https://$CONTROL_PLANE:6443")
fi
token=$(<"$SHARED/cluster.token")
curl --silent --show-error --fail --location https://get.k3s.io |
    INSTALL_K3S_VERSION=$VERSION K3S_TOKEN=$token sh -s - "${args[@]}"
wait_for 180 "Flannel's interface is there" ip link show flannel.1

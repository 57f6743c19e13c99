#!/usr/bin/env bash
# Installs a kubeadm cluster with containerd and Flannel, as in the tutorials.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

VERSION=v1.34
FLANNEL=https://github.com/flannel-io/flannel/releases/download/v0.28.4/kube-flannel.yml

prepare() {
    swapoff --all
    sed --in-place '/\sswap\s/d' /etc/fstab
    printf '%s\n' overlay br_netfilter >/etc/modules-load.d/kubernetes.conf
    modprobe --all overlay br_netfilter
    printf '%s\n' 'net.bridge.bridge-nf-call-iptables = 1' 'net.ipv4.ip_forward = 1' \
        >/etc/sysctl.d/60-kubernetes.conf
    sysctl --quiet --system
    need ca-certificates curl gpg containerd
    mkdir -p /etc/containerd
    containerd config default | sed 's/SystemdCgroup = false/SystemdCgroup = true/' \
        >/etc/containerd/config.toml
    systemctl restart containerd
}

install_kubernetes() {
    local key=/etc/apt/keyrings/kubernetes.gpg url=https://pkgs.k8s.io/core:/stable:/$VERSION/deb
    mkdir -p /etc/apt/keyrings
    curl --silent --show-error --fail --location "$url/Release.key" | gpg --dearmor --yes -o "$key"
    echo "deb [signed-by=$key] $url/ /" >/etc/apt/sources.list.d/kubernetes.list
    need kubelet kubeadm kubectl
    apt-mark hold kubelet kubeadm kubectl >/dev/null
    # The first interface has the same address on every machine.
    echo "KUBELET_EXTRA_ARGS=--node-ip=$ADDRESS" >/etc/default/kubelet
}

# kubeadm requires its own token format.
token() {
    local secret
    secret=$(<"$SHARED/cluster.token")
    echo "${secret:0:6}.${secret:6:16}"
}

start_control_plane() {
    kubeadm init --pod-network-cidr "$PODS" --apiserver-advertise-address "$ADDRESS" \
        --token "$(token)" --token-ttl 0
    install -D -m 0600 /etc/kubernetes/admin.conf /root/.kube/config
    install -d -o vagrant ~vagrant/.kube
    install -m 0600 -o vagrant /etc/kubernetes/admin.conf ~vagrant/.kube/config
    # By default, Flannel uses the interface of the default route.
    curl --silent --show-error --fail --location "$FLANNEL" |
        sed "s|- --kube-subnet-mgr|&\n        - --iface=$LAN|; s|10.244.0.0/16|$PODS|" |
        kubectl apply -f -
}

prepare
ctr -n k8s.io images import "$SHARED/naru.tar"
install_kubernetes
if [[ -e /etc/kubernetes/kubelet.conf ]]; then
    say "the node is in a cluster already"
elif [[ $ADDRESS == "$CONTROL_PLANE" ]]; then
    start_control_plane
else
    # With libvirt, Vagrant provisions all machines at once.
    wait_for 1200 "the API server listens" bash -c ": </dev/tcp/$CONTROL_PLANE/6443"
    kubeadm join "$CONTROL_PLANE:6443" --token "$(token)" \
        --discovery-token-unsafe-skip-ca-verification
fi
wait_for 300 "Flannel's interface is there" ip link show flannel.1

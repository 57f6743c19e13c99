#!/usr/bin/env bash
# Installs a kubeadm cluster with containerd and Flannel, as in the tutorials.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=lib.sh
source "$PROVISION/lib.sh"

# Kubernetes and Flannel have the versions of tests/controlplane/go.mod. Debian 13 has containerd 1.7, and
# Kubernetes 1.38 will need containerd 2.
VERSION=v1.37.2
KUBERNETES=https://dl.k8s.io/release/$VERSION/bin/linux/amd64
FLANNEL=https://github.com/flannel-io/flannel/releases/download/v0.28.4/kube-flannel.yml
CONFIG=/etc/kubeadm.yaml
# The API server's pod mounts this directory.
TOKEN_FILE=/etc/kubernetes/pki/tokens.csv
# On a slow host, the API server needs longer to start than kubeadm's one minute for a call.
TIMEOUTS='{kubernetesAPICall: 10m, controlPlaneComponentHealthCheck: 10m, discovery: 15m, tlsBootstrap: 10m}'

download() {
    curl --silent --show-error --fail --location --retry 3 "$1" ||
        die "cannot download $1: check the machine's internet access, and provision it again"
}

prepare_kernel() {
    swapoff --all
    sed --in-place '/\sswap\s/d' /etc/fstab
    printf '%s\n' overlay br_netfilter >/etc/modules-load.d/kubernetes.conf
    modprobe --all overlay br_netfilter
    printf '%s\n' 'net.bridge.bridge-nf-call-iptables = 1' 'net.ipv4.ip_forward = 1' \
        >/etc/sysctl.d/60-kubernetes.conf
    sysctl --quiet --system
}

install_containerd() {
    need containerd containernetworking-plugins iptables
    # Flannel installs its plugin in /opt/cni/bin, and that plugin calls Debian's.
    mkdir -p /etc/containerd /opt/cni/bin
    ln -sf /usr/lib/cni/{bridge,host-local,loopback,portmap} /opt/cni/bin/
    cat >/etc/containerd/config.toml <<END
version = 2

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$(kubeadm config images list --kubernetes-version "$VERSION" | grep /pause:)"

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = true
END
    systemctl restart containerd
}

# Installs the programs of the release. Unlike its apt repository, they depend on no key that can expire.
install_kubernetes() {
    local name path
    need ca-certificates curl
    for name in kubelet kubeadm kubectl; do
        path=/usr/local/bin/$name
        [[ ! -e $path ]] || continue
        download "$KUBERNETES/$name" >"$path.part"
        chmod 0755 "$path.part"
        mv "$path.part" "$path"
    done
    # kubeadm writes the files that this unit names. The first interface has the same address on every
    # machine, so the kubelet must not choose its own.
    cat >/etc/systemd/system/kubelet.service <<END
[Unit]
Description=Kubelet of the testbed's cluster
After=containerd.service

[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --node-ip=$ADDRESS --config=/var/lib/kubelet/config.yaml \\
    --kubeconfig=/etc/kubernetes/kubelet.conf --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
    \$KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=10

[Install]
WantedBy=multi-user.target
END
    systemctl enable --quiet kubelet
}

# kubeadm requires its own token format.
token() {
    local secret
    secret=$(<"$SHARED/cluster.token")
    echo "${secret:0:6}.${secret:6:16}"
}

start_control_plane() {
    write_token_file "$TOKEN_FILE"
    # A sole controller manager or scheduler needs no lease, and would exit whenever it renews one late.
    install -m 0600 /dev/stdin "$CONFIG" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{token: "$(token)", ttl: 0s}]
localAPIEndpoint: {advertiseAddress: $ADDRESS}
timeouts: $TIMEOUTS
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $VERSION
networking: {podSubnet: $PODS}
apiServer: {extraArgs: [{name: token-auth-file, value: $TOKEN_FILE}]}
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
END
    kubeadm init --config "$CONFIG"
}

join_cluster() {
    # With libvirt, Vagrant provisions all machines at once.
    wait_for 1200 "the API server listens" bash -c ": </dev/tcp/$CONTROL_PLANE/6443"
    install -m 0600 /dev/stdin "$CONFIG" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken: {apiServerEndpoint: "$CONTROL_PLANE:6443", token: "$(token)", unsafeSkipCAVerification: true}
timeouts: $TIMEOUTS
END
    kubeadm join --config "$CONFIG"
}

configure_cluster() {
    install -D -m 0600 /etc/kubernetes/admin.conf /root/.kube/config
    install -d -o vagrant ~vagrant/.kube
    install -m 0600 -o vagrant /etc/kubernetes/admin.conf ~vagrant/.kube/config
    # By default, Flannel uses the interface of the default route.
    download "$FLANNEL" |
        sed "s|- --kube-subnet-mgr|&\n        - --iface=$LAN|; s|10.244.0.0/16|$PODS|" |
        kubectl apply -f -
}

prepare_kernel
install_kubernetes
install_containerd
if [[ -e /etc/kubernetes/kubelet.conf ]]; then
    say "the node is in a cluster already"
elif [[ $ADDRESS == "$CONTROL_PLANE" ]]; then
    start_control_plane
else
    join_cluster
fi
if [[ $ADDRESS == "$CONTROL_PLANE" ]]; then
    configure_cluster
fi
wait_for 1200 "Flannel's interface is there" ip link show flannel.1

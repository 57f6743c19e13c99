#!/bin/bash
# Runs the testbed's provisioning on a node of the lab, which has its own /etc, /usr, /var and /run. Functions
# replace the downloads, and the commands that would change the machine's kernel.
# shellcheck disable=SC2317,SC2329 # The provisioning calls the functions.
set -euo pipefail
[[ -e /run/booted ]]

for dir in opt root; do
    mkdir -p "/var/layers/$dir" "/var/layers/$dir.work"
    mount -t overlay -o "lowerdir=/$dir,upperdir=/var/layers/$dir,workdir=/var/layers/$dir.work" overlay "/$dir"
done
mkdir -p /etc/cni/net.d /etc/modules-load.d /etc/sysctl.d /etc/systemd/system /opt/cni/bin
touch /etc/fstab
echo 'vagrant:x:4000:4000::/var/vagrant:/bin/sh' >>/etc/passwd

# The provisioning must bring its own programs and pod network, where the lab's containerd looks for them.
rm /usr/local/bin/{kubeadm,kubectl,kubelet} /var/lib/cni/{bin,conf}/*
ip link delete cni0
mount --bind /var/lib/cni/bin /opt/cni/bin
mount --bind /var/lib/cni/conf /etc/cni/net.d

swapoff() { :; }
modprobe() { :; }
systemctl() { :; }
dpkg-query() { echo 'install ok installed'; }
sysctl() { grep '^net\.' /etc/sysctl.d/60-kubernetes.conf | command sysctl --quiet --load=-; }

# Serves only the lab's versions, so the test fails if the provisioning asks for others.
curl() {
    local url=${!#}
    case $url in
    */release/"$("$NARU_CONTROLPLANE/kubeadm" version -o short)"/bin/linux/amd64/*)
        printf '#!/bin/sh\nexec %q "$@"\n' "$NARU_CONTROLPLANE/${url##*/}"
        ;;
    */download/"${NARU_FLANNEL##*@}"/kube-flannel.yml) cat "$NARU_FLANNEL/Documentation/kube-flannel.yml" ;;
    *) return 22 ;;
    esac
}

kubeadm() {
    [[ $1 != init ]] || cat "$SHARED/lab-settings.yaml" >>"$3"
    [[ $1 == config ]] || set -- "$@" --ignore-preflight-errors=ContainerRuntimeVersion,SystemVerification
    command kubeadm "$@"
}

export -f swapoff modprobe systemctl dpkg-query sysctl curl kubeadm
unset KUBECONFIG
HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin exec bash "$SHARED/provision/node.sh"

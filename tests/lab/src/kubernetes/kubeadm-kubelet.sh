# kubelet.service with kubeadm's drop-in. The first run after a boot gives the node its own /etc and /usr.
binaries=$1 name=$2
shift 2
if [ ! -e /run/booted ]; then
    hostname "$name"
    for dir in etc usr; do
        mkdir -p "/var/layers/$dir" "/var/layers/$dir.work"
        mount -t overlay -o "lowerdir=/$dir,upperdir=/var/layers/$dir,workdir=/var/layers/$dir.work" overlay "/$dir"
    done
    mkdir -p /etc/kubernetes/manifests
    for program in kubeadm kubectl kubelet; do ln -sf "$binaries/$program" /usr/local/bin/; done
    install /var/lib/systemctl.sh /usr/local/bin/systemctl
    touch /run/booted
fi
[ ! -e /run/kubelet.stopped ] && [ -e /var/lib/kubelet/config.yaml ] || exit
. /var/lib/kubelet/kubeadm-flags.env
echo $$ >/run/kubelet.pid
exec kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \
    --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS "$@"

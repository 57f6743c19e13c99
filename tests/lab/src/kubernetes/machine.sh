# The init process of a lab node: sets up its disk and private mounts, then runs containerd and a kubelet.
disk=$1 files=$2 pins=$3 cgroup=$4
shift 4
echo 0 >"$cgroup/system/cgroup.procs"
mkdir -p "$disk/run/cgroup" "$disk$files"
mount --bind "$cgroup" "$disk/run/cgroup"
mount --bind "$files" "$disk$files"
mount --bind "$pins" /sys/fs/bpf
# The kubelet writes these host-wide sysctls, so mount private copies over them.
for it in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    mkdir -p "$disk/sysctl/${it%/*}"
    cat "/proc/sys/$it" >"$disk/sysctl/$it"
    mount --bind "$disk/sysctl/$it" "/proc/sys/$it"
done
mount --rbind "$disk/run" /run
mount --rbind "$disk/var" /var
PATH=/var/lib/runtime:$PATH containerd --config /var/lib/containerd.toml >>/var/log/containerd.log 2>&1 &
# Restart the kubelet, which exits if containerd is not ready yet.
while :; do
    "$@" || true
    sleep 0.5
done

# Turns new mount, UTS and PID namespaces into a host with its own /etc, /run, cgroup and BPF file system, and keeps it alive.
# Shell scripts stand in for the build, sudo, apt and systemd. The tier `vm` has the real apt and systemd.
name=$1 dir=$2 naru=$3 cgroup=$4 hosts=$5 arguments=$6 unit=$7
# The host's own cgroup hides the machine's, to which no test may attach.
mount --bind "$cgroup" /sys/fs/cgroup
hostname "$name"
mount -t tmpfs tmpfs "$dir"
cd "$dir"
mkdir -p upper work root/target/release
mount -t overlay -o "lowerdir=/etc,upperdir=$dir/upper,workdir=$dir/work" overlay /etc
rm -rf /etc/naru
cp "$hosts" /etc/hosts
touch root/target/release/naru
mount --bind "$naru" root/target/release/naru
mount -t bpf bpf /sys/fs/bpf
mount --rbind "$dir" /mnt
cd /mnt/root
for private in /run /srv /tmp /usr/local/bin /var/lib /var/log; do mount -t tmpfs tmpfs $private; done
echo MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY= >gossip.key
echo "$arguments" >naru.env
echo "$unit" >naru.service

add_program() {
    { echo '#!/bin/sh -e'; cat; } >"/usr/local/bin/$1"
    chmod +x "/usr/local/bin/$1"
}
add_program cargo </dev/null
echo 'exec "$@"' | add_program sudo
echo 'mkdir -p /etc/naru/manifests; cp /mnt/root/naru.env /etc/naru/; ln -s /mnt/root/target/release/naru /usr/local/bin/' | add_program apt-get
add_program systemd-run <<'END'
unit=${1#--unit=}
shift
"$@" >"/run/$unit.log" 2>&1 &
echo $! >"/run/$unit.pid"
END
add_program run-in-unit <<'END'
list_values() { sed -n "s/^$1=//p" /mnt/root/naru.service; }
list_paths() { for path in $(list_values "$1"); do [ ! -e "${path#-}" ] || echo "${path#-}"; done; }
directories="/run/$(list_values RuntimeDirectory) /var/lib/$(list_values StateDirectory)"
mkdir -p $directories
for path in $directories $(list_paths ReadWritePaths); do mount --rbind "$path" "$path"; done
for path in $(list_paths ReadOnlyPaths); do mount --rbind "$path" "$path"; mount -o remount,bind,ro "$path"; done
# ProtectSystem=strict and ProtectControlGroups=yes.
for path in / /etc /mnt /run /srv /var/lib /var/log /sys/fs/cgroup; do mount -o remount,bind,ro "$path"; done
capabilities=$(list_values CapabilityBoundingSet | sed 's/ *CAP_/,+/g' | tr A-Z a-z)
exec setpriv --no-new-privs --bounding-set="-all$capabilities" "$@"
END
add_program systemctl <<'END'
case $* in
"enable --now naru")
    . /etc/naru/naru.env
    systemd-run --unit=naru unshare --mount run-in-unit naru agent $NARU_ARGS
    until naru status; do kill -0 "$(cat /run/naru.pid)" || { cat /run/naru.log >&2; exit 1; }; sleep 0.2; done ;;
"restart naru") systemctl stop naru; systemctl enable --now naru ;;
"stop "*)
    shift
    for unit; do
        pid=$(cat "/run/$unit.pid")
        kill "$pid"
        while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
    done ;;
*) exit 1 ;;
esac
END
echo booted
# The shell is the init process, and reaps the orphans while it waits.
sleep infinity
exit

# Turns new mount, UTS, IPC and PID namespaces into a host that boots this machine's systemd. The host sees this machine's /usr and /etc
# through overlays, and has all other directories to itself. Shell scripts stand in for the build, sudo and apt; the tier `vm` has the real apt.
name=$1 dir=$2 naru=$3 cgroup=$4 hosts=$5 package=$6
hostname "$name"
mount -t tmpfs -o mode=755 tmpfs "$dir"
cd "$dir"
umask 022
mkdir -p dev/pts dev/shm mnt/package mnt/root/target/release home old proc root run srv sys tmp var/cache var/lib var/log var/tmp
chmod 1777 dev/shm tmp var/tmp
chmod 700 root
for shared in etc usr; do
    mkdir -p $shared mnt/upper/$shared mnt/work/$shared
    mount -t overlay -o "lowerdir=/$shared,upperdir=$dir/mnt/upper/$shared,workdir=$dir/mnt/work/$shared" overlay $shared
done
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
ln -s /run var/run
ln -s /proc/self/fd pts/ptmx dev/
cp -a /dev/full /dev/null /dev/random /dev/tty /dev/urandom /dev/zero dev/
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs usr/local/bin
# Of the kernel's settings, the host may change only those of its network namespace.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t bpf bpf sys/fs/bpf
# The host's own cgroup takes the place of the machine's, to which no test may attach.
mount --bind "$cgroup" sys/fs/cgroup
echo $$ >sys/fs/cgroup/cgroup.procs

# Only the journal starts, and none of this machine's services or devices.
rm -rf etc/fstab etc/hostname etc/hosts etc/machine-id etc/naru etc/systemd/system etc/systemd/*.conf* usr/bin/naru
rm -rf usr/lib/systemd/system/*.wants usr/lib/systemd/system-generators
mkdir -p etc/systemd/system/sysinit.target.wants
ln -s /usr/lib/systemd/system/systemd-journald.service etc/systemd/system/sysinit.target.wants/
ln -s /dev/null etc/systemd/system/systemd-journald-audit.socket
printf '[Journal]\nReadKMsg=no\nAudit=\n' >etc/systemd/journald.conf
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
cp "$hosts" etc/hosts

cp "$package"/naru.env "$package"/*.service mnt/package/
touch mnt/root/target/release/naru
mount --bind "$naru" mnt/root/target/release/naru
echo MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY= >mnt/root/gossip.key
add_program() {
    { echo '#!/bin/sh -e'; cat; } >"usr/local/bin/$1"
    chmod +x "usr/local/bin/$1"
}
add_program cargo </dev/null
echo 'exec "$@"' | add_program sudo
add_program apt-get <<'END'
mkdir -p /etc/naru/manifests
cp /mnt/package/naru.env /etc/naru/
cp /mnt/package/*.service /usr/lib/systemd/system/
ln -s /mnt/root/target/release/naru /usr/bin/
systemctl daemon-reload
END

pivot_root . old
umount --lazy /old
mount --make-rshared /
echo booting
exec env -i container=naru-lab unshare --cgroup setpriv --bounding-set=-sys_module,-sys_rawio,-sys_time /usr/lib/systemd/systemd --unit=multi-user.target

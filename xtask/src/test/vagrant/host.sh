# Prepares what the manual assumes of a host: a running libvirt, and a Vagrant that can use it.
# shellcheck shell=bash

start_libvirt() {
    hostname localhost
    echo '127.0.0.1 localhost' >/etc/hosts
    ip link set lo up
    # No cgroup file system is mounted, so libvirt cannot change the machine's cgroups.
    mount -t sysfs sysfs /sys
    mount -t devpts -o ptmxmode=666 devpts /dev/pts
    mkdir /dev/net
    mknod /dev/net/tun c 10 200
    # AppArmor's profiles would be loaded for the whole machine.
    printf '%s\n' 'security_driver = "none"' 'cgroup_controllers = []' 'namespaces = []' >/etc/libvirt/qemu.conf
    virtlogd --daemon
    libvirtd --daemon
}

configure_vagrant() {
    export VAGRANT_CHECKPOINT_DISABLE=1
    install -D -m 0644 /test/host.rb ~/.vagrant.d/Vagrantfile
}

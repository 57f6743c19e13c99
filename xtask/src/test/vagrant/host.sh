# Prepares what the manual assumes of a host: a running libvirt, and the box.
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

add_box() (
    cd "$(mktemp --directory)" || exit
    mke2fs -q -t ext4 -d /box disk 4G
    qemu-img convert -O qcow2 disk box.img
    echo '{"provider": "libvirt", "format": "qcow2", "virtual_size": 4}' >metadata.json
    cp /test/box.rb Vagrantfile
    # libvirt and Vagrant each need to own their files, and /box is read-only.
    cp /box/vmlinuz /box/initrd.img /box/home/vagrant/.ssh/box /srv/
    tar -cf debian.box metadata.json Vagrantfile box.img
    vagrant box add --no-tty --name debian/bookworm64 debian.box
    rm disk box.img debian.box
)

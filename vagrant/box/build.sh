#!/bin/sh
# Builds libvirt.box and virtualbox.box from Debian's packages. `cargo xtask testbed` runs it as root, in new
# mount and PID namespaces. It needs no loop device and no hypervisor.
# Usage: build.sh SCRATCH OUTPUT
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin
sources=$(dirname "$0") scratch=$1 output=$2
DISK_GIB=20

install_debian() {
    # The build uses this machine's proxies. configure.sh removes them from the box.
    apt-config dump Acquire | sed -En '/^Acquire::(https?::|Check-)/p' >apt.conf
    # The generic kernel has the drivers of both hypervisors. curl and Python let plain nodes
    # come up without a mirror.
    mmdebstrap --mode=root --variant=apt --architectures=amd64 --aptopt="$PWD/apt.conf" \
        --include=linux-image-amd64,initramfs-tools,zstd,grub-pc-bin,e2fsprogs,mount,login \
        --include=systemd-sysv,systemd-timesyncd,udev,dbus,procps,ifupdown,isc-dhcp-client,netbase \
        --include=openssh-server,rsync,sudo,ca-certificates,curl,python3,iputils-ping,less,nano \
        trixie root - <"$sources/sources.list"
    chroot root sh -eu <"$sources/configure.sh"
    install -D -m 0644 "$sources/grub.cfg" root/boot/grub/grub.cfg
}

write_disk() {
    truncate --size "${DISK_GIB}G" disk
    echo 'start=2048, type=83, bootable' | sfdisk --quiet disk
    mke2fs -q -F -t ext4 -L root -E offset=1048576 -d root disk "$((DISK_GIB * 1024 - 1))M"
    # GRUB's boot sector ends before the partition table, and loads the core image from the next sector.
    chroot root grub-mkimage --format i386-pc --prefix '(hd0,msdos1)/boot/grub' \
        biosdisk part_msdos ext2 normal linux smbios test >core.img
    dd if=root/usr/lib/grub/i386-pc/boot.img of=disk bs=440 count=1 conv=notrunc status=none
    dd if=core.img of=disk bs=512 seek=1 conv=notrunc status=none
}

pack_libvirt_box() {
    qemu-img convert -f raw -O qcow2 disk box.img
    echo "{\"provider\": \"libvirt\", \"format\": \"qcow2\", \"virtual_size\": $DISK_GIB}" >metadata.json
    tar -cf "$output/libvirt.box" metadata.json box.img
}

pack_virtualbox_box() {
    qemu-img convert -f raw -O vmdk -o subformat=streamOptimized disk box-disk1.vmdk
    echo '{"provider": "virtualbox"}' >metadata.json
    sed "s/@DISK_BYTES@/$((DISK_GIB << 30))/" "$sources/box.ovf" >box.ovf
    cp "$sources/virtualbox.rb" Vagrantfile
    tar -cf "$output/virtualbox.box" metadata.json Vagrantfile box.ovf box-disk1.vmdk
}

mkdir -p "$scratch"
cd "$scratch"
install_debian
write_disk
pack_libvirt_box
pack_virtualbox_box
chown --reference="$output" "$output"/*.box

#!/bin/sh
# Builds the files of a stand-in for the box debian/bookworm64. The guests reach no mirror, so it includes
# the packages that the provisioning would download.
# Usage: create-box.sh DIRECTORY
set -eu
mmdebstrap --mode=root --variant=apt \
    --include=linux-image-cloud-amd64,systemd-sysv,udev,dbus,procps,ifupdown,isc-dhcp-client \
    --include=openssh-server,rsync,sudo,curl,python3 bookworm "$1"
chroot "$1" useradd --create-home --shell /bin/bash vagrant
cd "$1"
echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >etc/sudoers.d/vagrant
chroot . runuser -u vagrant -- sh -ec \
    'cd; ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/box; cp .ssh/box.pub .ssh/authorized_keys'
printf 'auto eth0\niface eth0 inet dhcp\n' >etc/network/interfaces.d/eth0
echo bookworm >etc/hostname
echo '127.0.0.1 localhost bookworm' >etc/hosts
: >etc/resolv.conf

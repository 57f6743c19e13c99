#!/bin/sh
# Builds a Debian 12 root with Vagrant and libvirt. On the machine itself, libvirt's packages would start
# a daemon; mmdebstrap starts none.
# Usage: create-host.sh DIRECTORY
set -eu
mmdebstrap --mode=root --variant=apt \
    --include=vagrant,vagrant-libvirt,libvirt-daemon-system,qemu-system-x86,qemu-utils \
    --include=apt-utils,curl,dnsmasq-base,iproute2,iptables,mount,nginx,openssl bookworm "$1"

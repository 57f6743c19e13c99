#!/bin/sh
# Downloads the Debian packages that kubeadm.sh installs, with their dependencies, because the guests reach
# no mirror.
# Usage: create-mirror.sh DIRECTORY
set -eu
export PACKAGE_DIR="$1"
mkdir "$PACKAGE_DIR"
# shellcheck disable=SC2016 # The shell of the hook expands the variables.
mmdebstrap --mode=root --variant=extract --include=containerd,containernetworking-plugins,iptables \
    --extract-hook='cp "$1"/var/cache/apt/archives/*.deb "$PACKAGE_DIR"' \
    trixie /dev/null - <"$(dirname "$0")/../../../../vagrant/box/sources.list"

#!/bin/sh
# Runs steps.sh in a disposable overlay of the host's root, in a new network namespace. Runs as root in new
# mount and PID namespaces, so that no mount and no process outlasts it.
# Usage: enter.sh HOST SCRATCH WORKSPACE TARGET TEST COMMAND...
set -eu
host=$1 scratch=$2 workspace=$3 target=$4
shift 4
mkdir -p "$scratch/upper" "$scratch/work" "$scratch/root"
mount -t overlay -o "lowerdir=$host,upperdir=$scratch/upper,workdir=$scratch/work" overlay "$scratch/root"
cd "$scratch/root"
mkdir -p naru/vagrant naru/target
mount --bind -o ro "$target" naru/target
# The developer's own testbed keeps its state in vagrant/, so only the sources are copied.
for source in Vagrantfile manifests provision topology.json; do
    cp -r "$workspace/vagrant/$source" naru/vagrant/
done
cp -r "$workspace/deploy" naru/
cp -r "$(dirname "$0")" test
mount -t proc proc proc
pivot_root . mnt
hash -r
umount --lazy /mnt
# This shell stays PID 1, and reaps orphans.
env -i HOME=/root USER=root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin \
    timeout --foreground --verbose 1h unshare --net --uts --ipc bash /test/steps.sh "$@" </dev/null
exit

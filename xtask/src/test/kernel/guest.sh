# Runs after init.sh: prepares the guest, then runs the tests that the job lists. All output goes to
# the second serial port, so that kernel messages cannot split its lines.
exec </dev/null >/dev/ttyS1 2>&1
export HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export NO_COLOR=1
failed=0

# Called by the job for each test program.
run() {
    "$@" || failed=1
}

# Called by the job with the directory of this kernel's modules.
modules() {
    mkdir -p "/lib/modules/$(uname -r)"
    mount --bind "$1/$(uname -r)" "/lib/modules/$(uname -r)"
    # The guest has no udev to load device drivers.
    modprobe virtio_net
}

mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /dev/shm
mount -t bpf bpf /sys/fs/bpf
mount -t cgroup2 cgroup2 /sys/fs/cgroup
ip link set lo up
echo "guest: kernel $(uname -r)"
. /run/job.sh
echo "guest: done $failed"

# Closing the serial port blocks until its output is flushed.
exec >/dev/null 2>&1
echo o >/proc/sysrq-trigger
sleep 60

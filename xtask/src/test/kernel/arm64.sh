#!/bin/busybox sh
# The init process of an arm64 guest. The host's binaries cannot run here, so the initramfs contains
# everything.
/bin/busybox mkdir /applets /run /tmp
/bin/busybox --install -s /applets
export PATH=/bin:/applets NO_COLOR=1 NARU_KERNEL_GUEST=1
mount -t proc proc /proc
mount -t devtmpfs dev /dev
mount -t sysfs sys /sys
mount -t bpf bpf /sys/fs/bpf
for module in $(cat /modules/order); do
    insmod "/modules/$module"
done
exec </dev/null >/dev/hvc0 2>&1
failed=0

run() {
    "$@" || failed=1
}

# Run the agent as shipped, on a bridge, which lacks native XDP like the NIC of a Raspberry Pi.
serve() (
    set -e
    /bin/ip -batch - <<END
netns add client
netns add pod
link add lan up type bridge
link add cable up master lan type veth peer name eth0 netns client
link add pod up type veth peer name eth0 netns pod
address add 10.1.0.1/24 dev lan
address add 10.2.0.1/24 dev pod
END
    for it in client:1 pod:2; do
        /bin/ip -n "${it%:*}" -batch - <<END
link set eth0 up
address add 10.${it#*:}.0.2/24 dev eth0
route add default via 10.${it#*:}.0.1
END
    done
    echo 1 >/proc/sys/net/ipv4/ip_forward
    /bin/ip netns exec pod httpd -p 8080 -h /bin
    naru agent --interface lan --vip 10.1.0.11:80 --backend 10.2.0.2:8080 &
    until /bin/ip netns exec client wget -qO /tmp/got http://10.1.0.11/busybox 2>/dev/null; do
        kill -0 $!
        sleep 2
    done
    cmp /tmp/got /bin/busybox
    naru status --verbose | grep -E '^lan +[0-9]+ +no '
)

agent() {
    serve
    if [ $? = 0 ]; then
        echo "test result: ok. 1 passed; 0 failed; 0 ignored; the agent serves a file by TC alone"
    else
        failed=1
    fi
}

echo "guest: kernel $(uname -r), $(grep -m1 KernelPageSize /proc/self/smaps | tr -s ' ')"
. /job.sh
echo "guest: done $failed"
exec >/dev/null 2>&1
poweroff -f

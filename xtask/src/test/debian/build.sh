# Builds a small arm64 kernel with a configuration that Debian does not ship: 64 KiB pages, and no
# BTF, as in Raspberry Pi OS. Runs in the directory where Debian's kernel source package is
# unpacked.
tree=$PWD
mkdir source boot
tar -xf usr/src/linux-source-*.tar.xz -C source --strip-components=1 \
    --exclude='drivers/gpu/*.[ch]' --exclude='arch/*.dts*'
cd source
export ARCH=arm64 CROSS_COMPILE=aarch64-linux-gnu-
for option in ARM64_64K_PAGES MODULES BLK_DEV_INITRD BINFMT_ELF BINFMT_SCRIPT DEVTMPFS TMPFS \
    CC_OPTIMIZE_FOR_SIZE HIGH_RES_TIMERS INOTIFY_USER SERIAL_AMBA_PL011 SERIAL_AMBA_PL011_CONSOLE \
    VIRTIO_MENU VIRTIO_MMIO VIRTIO_CONSOLE BPF_SYSCALL BPF_JIT CGROUPS CGROUP_BPF NET NET_NS UNIX PACKET \
    INET IPV6 IP_ADVANCED_ROUTER IP_MULTIPLE_TABLES IPV6_MULTIPLE_TABLES NETDEVICES NET_CORE VETH BRIDGE \
    NET_SCHED NET_CLS_ACT NET_SCH_INGRESS NET_CLS_BPF; do
    echo "CONFIG_$option=y"
done >wanted
make KCONFIG_ALLCONFIG=wanted allnoconfig
make -j"$(nproc)" Image modules
make INSTALL_MOD_PATH="$tree" modules_install
cp arch/arm64/boot/Image "$tree/boot/vmlinuz-$(make -s kernelrelease)"
cd "$tree"
rm -r source usr

# The box's own Vagrantfile, which Vagrant merges with the testbed's. It selects emulation, and boots the
# kernel directly, because the disk has no boot loader.
Vagrant.configure("2") do |config|
  config.vm.boot_timeout = 900
  config.ssh.private_key_path = "/srv/box"
  config.vm.provider "libvirt" do |provider, override|
    provider.driver = "qemu"
    provider.cpu_mode = "custom"
    provider.cpu_model = "qemu64"
    provider.kernel = "/srv/vmlinuz"
    provider.initrd = "/srv/initrd.img"
    # Random addresses would make QEMU translate each new process anew, and other clocks are slow to read.
    provider.cmd_line = "root=/dev/vda rw quiet net.ifnames=0 mitigations=off norandmaps tsc=reliable"
    # On a busy machine, a guest's CPUs spend their time waiting for each other.
    override.vm.provider("libvirt") { |overridden| overridden.cpus = 1 }
  end
end

# The test host's ~/.vagrant.d/Vagrantfile, which Vagrant merges with the testbed's. It selects emulation.
Vagrant.configure("2") do |config|
  config.vm.boot_timeout = 900
  config.vm.provider "libvirt" do |provider, override|
    provider.driver = "qemu"
    provider.cpu_mode = "custom"
    provider.cpu_model = "qemu64"
    # See vagrant/box/grub.cfg.
    provider.qemuargs value: "-smbios"
    provider.qemuargs value: "type=1,product=emulated"
    # On a busy machine, a guest's CPUs spend their time waiting for each other.
    override.vm.provider("libvirt") { |overridden| overridden.cpus = 1 }
  end
end

# The Vagrantfile inside the box for VirtualBox.
Vagrant.configure("2") do |config|
  config.vm.base_mac = "0800274E4152"
  config.vm.provider "virtualbox" do |provider|
    # The testbed copies its files with rsync, so the box has no Guest Additions.
    provider.check_guest_additions = false
    provider.functional_vboxsf = false
    # With one driver for both cards, the kernel always names the NAT adapter eth0.
    provider.customize ["modifyvm", :id, "--nictype1", "virtio"]
    provider.customize ["modifyvm", :id, "--ioapic", "on", "--rtcuseutc", "on"]
  end
end

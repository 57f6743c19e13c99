# Turns a new Debian root into a Vagrant base box. Runs inside that root.
# shellcheck shell=sh

# Vagrant logs in with its published key, and replaces it with a key of the machine's own.
VAGRANT_KEY='ssh-rsa AAAAB3NzaC1yc2EAAAABIwAAAQEA6NF8iallvQVp22WDkTkyrtvp9eWW6A8YVr+kz4TjGYe7gHzIw+niNltGEFHzD8+v1I2YJ6oXevct1YeS0o9HZyN1Q9qgCgzUFtdOKLv6IedplqoPkcmF0aYet2PkEDo3MlTBckFXPITAMzF8dJSIFo9D8HfdOV0IAdx4O7PtixWKn5y2hMNG0zQPyUecp4pzC6kivAIhyfHilFR61RGL+GPXQ2MWZWFYbAGjyiYJnAmCP3NOTd0jMZEnDkbUvxhMmBYSdETk1rRgm+R4LOzFUGaHqHDLKLX+FIPKcF96hrucXzcWyLbIbEgE98OHlnVYCzRdK8jlqm8tehUc9c9WhQ== vagrant insecure public key'

useradd --create-home --shell /bin/bash vagrant
# The password works only on the console.
echo vagrant:vagrant | chpasswd
echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/vagrant
chmod 0440 /etc/sudoers.d/vagrant
mkdir /home/vagrant/.ssh
echo "$VAGRANT_KEY" >/home/vagrant/.ssh/authorized_keys
chown -R vagrant: /home/vagrant/.ssh
chmod -R go= /home/vagrant/.ssh
# sshd would block the host for the connections that Vagrant abandons while a machine boots.
cat >/etc/ssh/sshd_config.d/vagrant.conf <<'END'
HostKey /etc/ssh/ssh_host_ed25519_key
PasswordAuthentication no
PerSourcePenalties no
END

# Each machine generates its own ID and host key at its first boot.
: >/etc/machine-id
rm -f /var/lib/dbus/machine-id /etc/ssh/ssh_host_*
cat >/etc/systemd/system/ssh-host-key.service <<'END'
[Unit]
Description=Generate the SSH host key
ConditionPathExists=!/etc/ssh/ssh_host_ed25519_key
Before=ssh.service

[Service]
Type=oneshot
ExecStart=ssh-keygen -q -t ed25519 -N "" -f /etc/ssh/ssh_host_ed25519_key

[Install]
WantedBy=ssh.service
END
systemctl enable ssh-host-key.service

echo 'LABEL=root / ext4 defaults 0 1' >/etc/fstab
printf 'auto eth0\niface eth0 inet dhcp\n' >/etc/network/interfaces.d/eth0
printf '127.0.0.1 localhost\n127.0.1.1 debian\n::1 localhost\n' >/etc/hosts

# mmdebstrap has filled these files with the settings of the build machine.
echo debian >/etc/hostname
: >/etc/resolv.conf
rm /etc/apt/apt.conf.d/99mmdebstrap

# `cargo xtask release` builds this package from the files of the Debian package.
# The program is static and stripped, and may be for another architecture.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: naru
Version: %{naru_version}
Release: 1
Summary: An L4 load balancer in the Linux kernel
License: MIT OR Apache-2.0
AutoReqProv: no

%description
An eBPF program forwards packets from a virtual IP to its backends. The agent
fills the BPF maps from Kubernetes YAML and announces the virtual IPs on the
LAN. Forwarding continues while the agent is restarted or upgraded.

%install
cp -a '%{payload}/.' '%{buildroot}'
touch '%{buildroot}/etc/naru/naru.env'

%files
%defattr(-,root,root)
/usr/bin/naru
/usr/lib/systemd/system/naru.service
/usr/lib/systemd/system/naru-programs.service
%dir /etc/naru
%ghost %attr(644,root,root) %config(noreplace) /etc/naru/naru.env
/usr/share/naru
/etc/naru/manifests
%doc /usr/share/doc/naru
%doc /usr/share/man/man8/*
/usr/share/bash-completion/completions/naru
/usr/share/fish/vendor_completions.d/naru.fish
/usr/share/zsh/site-functions/_naru

%post
# An upgrade keeps the agent's arguments.
[ -e /etc/naru/naru.env ] || cp /usr/share/naru/naru.env /etc/naru/
# The unit is not enabled, because it needs a configuration first.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if /usr/share/naru/may-restart; then
        systemctl try-restart naru.service || echo "naru: the agent did not restart; see journalctl -u naru" >&2
    fi
fi

%preun
# The argument is the number of versions that remain installed.
if [ "$1" = 0 ]; then
    [ ! -d /run/systemd/system ] || systemctl disable --now naru.service
    # The BPF programs outlive the agent. Detach them before the only tool that can do so is removed.
    /usr/bin/naru detach --pin-dir /sys/fs/bpf/naru || echo "naru: the programs stay in the kernel; a reboot takes them away" >&2
fi

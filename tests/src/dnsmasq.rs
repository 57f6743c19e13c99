//! Runs dnsmasq on the lab's client machine to play the router of a home network.

use std::{fs, net::Ipv4Addr};

use naru_lab::{Lab, Process};

/// A running dnsmasq that serves DHCP leases and sends router advertisements for every /64 on its
/// interface. Dropping this value stops the daemon.
pub struct Dnsmasq<'a> {
    lab: &'a Lab,
    process: Process,
}

impl<'a> Dnsmasq<'a> {
    /// Starts dnsmasq with the DHCP range `FIRST,LAST`. The renewal time (T1) of its leases is 3 s.
    pub fn start(lab: &'a Lab, range: &str) -> Self {
        Self::start_with_flags(lab, range, "--no-ping --dhcp-authoritative")
    }

    /// Starts dnsmasq as [`Self::start`] does, but with `flags` that say whether it pings an address
    /// before it offers it, and whether it is authoritative.
    pub fn start_with_flags(lab: &'a Lab, range: &str, flags: &str) -> Self {
        for node in &lab.topology().nodes {
            let ra_sysctls = [
                ("ipv6/conf/eth0/accept_ra", "2"),
                ("ipv6/conf/eth0/accept_dad", "0"),
            ];
            lab.netns(&node.name).set_sysctls(&ra_sysctls).unwrap();
        }
        let args = format!(
            "--no-daemon --conf-file=/dev/null --port=0 --interface=eth0 {flags} \
             --dhcp-range={range},2m --dhcp-option=option:T1,3 \
             --enable-ra --ra-param=eth0,4 --dhcp-range=::,constructor:eth0,ra-only"
        );
        let leases = format!("--dhcp-leasefile={}", lab.dir().join("leases").display());
        let args: Vec<&str> = args.split_whitespace().chain([&*leases]).collect();
        let log = lab.dir().join("dnsmasq.log");
        let process = lab
            .netns("client")
            .spawn_process("dnsmasq", &args, &log)
            .unwrap();
        Self { lab, process }
    }

    /// Returns the address that is leased to the given host name.
    pub fn leased_address(&self, host: &str) -> Option<Ipv4Addr> {
        let leases = fs::read_to_string(self.lab.dir().join("leases")).ok()?;
        let line = leases
            .lines()
            .find(|line| line.split(' ').nth(3) == Some(host));
        line?.split(' ').nth(2)?.parse().ok()
    }

    /// Returns how many times dnsmasq has logged a DHCP message type, such as `DHCPACK`, for an
    /// address.
    pub fn count_logged_messages(&self, message: &str, address: Ipv4Addr) -> usize {
        self.process
            .read_log()
            .matches(&format!("{message}(eth0) {address} "))
            .count()
    }

    /// Switches the network to the prefix 2001:db8:NUMBER::/64 and deprecates the previous prefix.
    pub fn switch_ipv6_prefix(&self, number: u8) {
        let address = |number| format!("address replace 2001:db8:{number}::1/64 dev eth0 nodad");
        let router = self.lab.netns("client");
        router.run_ip_batch(&address(number)).unwrap();
        if number > 1 {
            router
                .run_ip_batch(&(address(number - 1) + " preferred_lft 0"))
                .unwrap();
        }
    }
}

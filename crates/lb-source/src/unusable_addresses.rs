//! Recognizes the unicast addresses in a file or flags that no host can use, on any network.
//!
//! They fail `naru check`, but the agent loads the configuration, so that its other entries keep working.
//! 240.0.0.0/4 is not among them, because some private networks use it.

use std::net::IpAddr;

use ipnet::IpNet;
use lb_common::internal;

use crate::{Diagnostics, SourceLocation};

/// The first 64 bits of the discard-only block (RFC 6666).
const DISCARD_PREFIX: [u16; 4] = [0x100, 0, 0, 0];

impl Diagnostics {
    /// Reports `address` if no host can use it. Its prefix length is the one that the user has written, or else
    /// the longest.
    pub(crate) fn warn_if_no_host_can_use(
        &mut self,
        origin: &SourceLocation,
        object: &str,
        address: IpNet,
    ) {
        if let Some((reason, remedy)) = explain_unusable_address(address) {
            let message = format!("no host can use {}, because {reason}", address.addr());
            self.warn_of_misconfigured_entry(origin, object, &message, remedy);
        }
    }
}

/// Returns the reason why no host can use `address`, and the remedy. The unspecified and the loopback addresses
/// pass, because their meaning depends on the field.
fn explain_unusable_address(address: IpNet) -> Option<(String, &'static str)> {
    let (ip, subnet) = (address.addr(), address.trunc());
    // In a /31 subnet both addresses are host addresses (RFC 3021).
    let has_broadcast = ip.is_ipv4() && address.prefix_len() < 31;
    let reason = match ip {
        _ if ip.is_unspecified() || ip.is_loopback() => return None,
        IpAddr::V6(ip) if ip.segments()[..4] == [0; 4] => {
            let remedy = "write the whole address, with the prefix of its network";
            return Some(("it has no prefix".to_owned(), remedy));
        }
        IpAddr::V6(ip) if ip.segments()[..4] == DISCARD_PREFIX => {
            "100::/64 is for discarding packets (RFC 6666)".to_owned()
        }
        IpAddr::V4(ip) if ip.octets()[0] == 0 => "0.0.0.0/8 is reserved (RFC 1122)".to_owned(),
        _ if internal::is_frontend_alias_addr(&ip.into()) => {
            "Naru reserves it for the aliases of frontends".to_owned()
        }
        _ if has_broadcast && ip == subnet.network() => {
            format!("it is the network address of {subnet}")
        }
        _ if has_broadcast && ip == subnet.broadcast() => {
            format!("it is the broadcast address of {subnet}")
        }
        _ => return None,
    };
    Some((reason, "choose a host address of your network"))
}

#[cfg(test)]
mod tests {
    use crate::config::parse_config;

    fn list_problems(config: &str) -> String {
        let warnings = parse_config("naru.yaml", config).unwrap().warnings;
        let problems = warnings.iter().filter(|warning| warning.fails_config_check);
        problems.map(ToString::to_string).collect()
    }

    fn check_floating_address(address: &str) -> String {
        list_problems(&format!(
            "floating_addresses: [{{addresses: ['{address}'], interface: eth0}}]"
        ))
    }

    #[test]
    fn a_floating_address_that_no_host_can_use_fails_the_check() {
        for (address, reason) in [
            ("::53", "it has no prefix"),
            ("::1:2:3:4/64", "it has no prefix"),
            ("::192.168.56.11", "it has no prefix"),
            ("100::53", "discarding"),
            ("0.0.0.53", "0.0.0.0/8"),
            ("247.78.0.9", "aliases"),
            ("203.0.113.0/29", "the network address of 203.0.113.0/29"),
            ("203.0.113.7/29", "the broadcast address of 203.0.113.0/29"),
        ] {
            let problems = check_floating_address(address);
            assert!(problems.contains(reason), "{address}: {problems}");
        }
        let usable =
            "203.0.113.0 203.0.113.0/31 203.0.113.5/29 169.254.0.53 240.0.0.1 fe80::1 fd00::53/64";
        for address in usable.split(' ') {
            assert_eq!(check_floating_address(address), "");
        }
    }

    #[test]
    fn so_does_such_a_frontend_backend_or_node_but_no_wildcard_and_no_localhost() {
        let build_service = |frontend: &str, backend: &str| {
            format!("services: [{{frontend: '[{frontend}]:53', backends: ['[{backend}]:5353']}}]")
        };
        for config in [
            build_service("::53", "fd00::2"),
            build_service("fd00::1", "::53"),
            "services: []\nnodes: {db1: '::53'}".to_owned(),
        ] {
            let problems = list_problems(&config);
            assert_eq!(
                problems.matches("no host can use ::53").count(),
                1,
                "{problems}"
            );
        }
        for (frontend, backend) in [("::", "::1"), ("::1", "64:ff9b::10.0.0.1")] {
            assert_eq!(list_problems(&build_service(frontend, backend)), "");
        }
    }
}

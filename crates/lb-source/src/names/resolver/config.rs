//! Parses `resolv.conf` as glibc does. A line that it cannot use has no effect on the others.
//!
//! The crate `resolv-conf` 0.7 differs from glibc: it drops a name server on an interface such as `br-lan` or
//! `eth0.10`, lets an empty `search` line clear the list, and obeys indented lines.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use nix::net::if_::if_nametoindex;

const DNS_PORT: u16 = 53;
const MAX_NAME_SERVERS: usize = 3;

/// The settings that decide which answer a name gets. See resolv.conf(5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResolverConfig {
    pub(super) name_servers: Vec<SocketAddr>,
    pub(super) search_domains: Vec<String>,
    /// The number of dots from which a name is tried as it is before the search domains.
    pub(super) ndots: usize,
    /// The time for which one name server may be silent.
    pub(super) timeout: Duration,
    /// The number of rounds through the name servers.
    pub(super) attempts: usize,
    /// Whether a name without a dot is also tried as it is.
    pub(super) queries_single_labels: bool,
    pub(super) queries_ipv6: bool,
    pub(super) uses_only_tcp: bool,
}

impl ResolverConfig {
    /// Parses `text`. Without a search list, the domain of `host_name` is searched.
    pub(super) fn parse(text: &str, host_name: &str) -> Self {
        let own_domain = host_name
            .split_once('.')
            .map(|(_, domain)| domain.to_owned());
        let mut config = Self {
            name_servers: Vec::new(),
            search_domains: Vec::from_iter(own_domain),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            queries_single_labels: true,
            queries_ipv6: true,
            uses_only_tcp: false,
        };
        for line in text.lines() {
            let Some((keyword, values)) = line.split_once([' ', '\t']) else {
                continue;
            };
            let mut values = values.split_ascii_whitespace();
            match keyword {
                "nameserver" => {
                    (config.name_servers).extend(values.next().and_then(parse_name_server));
                }
                "domain" => config.set_search_domains(values.take(1)),
                "search" => config.set_search_domains(values),
                "options" => values.for_each(|option| config.set_option(option)),
                _ => {}
            }
        }
        config.name_servers.truncate(MAX_NAME_SERVERS);
        if config.name_servers.is_empty() {
            config
                .name_servers
                .push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        config
    }

    /// Replaces the search list, unless there are no `domains`. The root, `.`, becomes an empty text.
    fn set_search_domains<'a>(&mut self, domains: impl Iterator<Item = &'a str>) {
        let domains = Vec::from_iter(domains.map(|domain| domain.trim_matches('.').to_owned()));
        if !domains.is_empty() {
            self.search_domains = domains;
        }
    }

    /// Applies an option within glibc's limits. `rotate` is not among them, because it declares all name servers equal.
    fn set_option(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match (name, value.parse::<usize>()) {
            ("ndots", Ok(count)) => self.ndots = count.min(15),
            ("timeout", Ok(seconds)) => {
                self.timeout = Duration::from_secs(seconds.clamp(1, 30) as u64);
            }
            ("attempts", Ok(count)) => self.attempts = count.clamp(1, 5),
            ("no-tld-query" | "no_tld_query", _) => self.queries_single_labels = false,
            ("no-aaaa", _) => self.queries_ipv6 = false,
            ("use-vc", _) => self.uses_only_tcp = true,
            _ => {}
        }
    }
}

/// Parses an address, which for a router's link-local one ends in `%INTERFACE`.
fn parse_name_server(text: &str) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return Some((text.parse::<IpAddr>().ok()?, DNS_PORT).into());
    };
    let scope = if_nametoindex(zone).ok().or(zone.parse().ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, DNS_PORT, 0, scope).into())
}

//! Gives the host's own name an address that can be a backend. Debian's `/etc/hosts` has 127.0.1.1 for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_model::Node;

use super::answers::Lookup;

/// The host on which the names are resolved. The default has no name.
#[derive(Clone)]
pub struct OwnHost {
    /// The node's name and the host's, each short or full.
    pub names: Vec<String>,
    /// Returns the uplink's address in each family, or an error. It may block.
    pub list_uplink_addresses: Arc<dyn Fn() -> Lookup + Send + Sync>,
}

impl Default for OwnHost {
    fn default() -> Self {
        Self {
            names: Vec::new(),
            list_uplink_addresses: Arc::new(|| Ok(BTreeSet::new())),
        }
    }
}

impl OwnHost {
    /// Returns the addresses that the file's `nodes` give to this host.
    pub(super) fn find_addresses_in_nodes(
        &self,
        nodes: &BTreeMap<String, Node>,
    ) -> BTreeSet<IpAddr> {
        let node = self.names.iter().find_map(|name| nodes.get(name));
        node.map(|node| node.addresses.clone()).unwrap_or_default()
    }

    /// Replaces the `lookup` of the host's own `name`, if it has found nothing but loopback addresses. In each
    /// family, the address in `nodes` comes before the uplink's.
    pub(super) fn correct_lookup(
        &self,
        name: &str,
        lookup: Lookup,
        in_nodes: &BTreeSet<IpAddr>,
    ) -> Lookup {
        let name = name.trim_end_matches('.');
        let is_own = |own: &String| match &lookup {
            // A host of the same name in another domain has an ordinary address.
            Ok(found) => {
                found.iter().all(IpAddr::is_loopback)
                    && remove_domain(own).eq_ignore_ascii_case(remove_domain(name))
            }
            Err(_) => [own, remove_domain(own)]
                .iter()
                .any(|own| own.eq_ignore_ascii_case(name)),
        };
        if !self.names.iter().any(is_own) {
            return lookup;
        }
        let mut addresses = (self.list_uplink_addresses)()?;
        addresses.retain(|ip| in_nodes.iter().all(|named| named.is_ipv4() != ip.is_ipv4()));
        addresses.extend(in_nodes);
        match addresses.is_empty() {
            true => Err("it is this host's, whose uplink has no address".to_owned()),
            false => Ok(addresses),
        }
    }
}

fn remove_domain(name: &str) -> &str {
    name.split_once('.').map_or(name, |(short, _)| short)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_lookup(text: &str) -> Lookup {
        let ips = text.split_whitespace();
        ips.map(|ip| ip.parse().map_err(|_| ip.to_owned()))
            .collect()
    }

    #[test]
    fn only_the_own_name_without_an_ordinary_address_becomes_the_hosts_address() {
        let host = OwnHost {
            names: vec!["nuc01".to_owned()],
            list_uplink_addresses: Arc::new(|| parse_lookup("10.0.0.101 fd00::101")),
        };
        for (name, found, in_nodes, expected) in [
            ("nuc01", "127.0.1.1", "", "10.0.0.101 fd00::101"),
            ("nuc01", "error", "", "10.0.0.101 fd00::101"),
            (
                "NUC01.lan.",
                "127.0.1.1 ::1",
                "10.5.0.1",
                "10.5.0.1 fd00::101",
            ),
            ("nuc01.elsewhere", "10.9.0.1", "10.5.0.1", "10.9.0.1"),
            ("nuc01.elsewhere", "error", "", "error"),
            ("web", "127.0.1.1", "10.5.0.1", "127.0.1.1"),
        ] {
            let in_nodes = parse_lookup(in_nodes).unwrap();
            let corrected = host.correct_lookup(name, parse_lookup(found), &in_nodes);
            assert_eq!(corrected, parse_lookup(expected), "{name} {found}");
        }
    }
}

//! Merges the IPv6 prefixes seen by all nodes, for pools whose addresses derive from an interface's
//! prefix.

use std::{collections::BTreeMap, net::Ipv6Addr};

use lb_model::{DesiredState, InterfacePrefixes};

/// Returns the prefixes of those local interfaces that a pool names as its prefix source or for
/// DHCP. Other nodes also infer from this which nodes can run a DHCP client.
pub(crate) fn prefixes_of_pool_interfaces(
    local_prefixes: &InterfacePrefixes,
    desired: &DesiredState,
) -> InterfacePrefixes {
    let pools = desired.pools.values();
    let names = pools.flat_map(|pool| pool.prefix_interface.iter().chain(&pool.dhcp_interface));
    let found = names.filter_map(|name| Some((name.clone(), local_prefixes.get(name)?.clone())));
    found.collect()
}

/// Merges the nodes' prefix lists for each interface, preferred prefix first. A prefix stays valid
/// while any node has it, because a node that has just booted knows only the newest. It stays
/// preferred until any node has a better one.
pub(crate) fn merge_prefixes<'a>(
    prefixes_by_node: impl Iterator<Item = &'a InterfacePrefixes>,
) -> InterfacePrefixes {
    let mut ranks: BTreeMap<&String, BTreeMap<Ipv6Addr, usize>> = BTreeMap::new();
    for (interface, prefixes) in prefixes_by_node.flatten() {
        let ranks = ranks.entry(interface).or_default();
        for (rank, prefix) in prefixes.iter().enumerate() {
            let worst = ranks.entry(*prefix).or_default();
            *worst = rank.max(*worst);
        }
    }
    let merged = ranks.into_iter().map(|(interface, ranks)| {
        let mut prefixes: Vec<Ipv6Addr> = ranks.keys().copied().collect();
        // Home routers advertise a unique local prefix beside the provider's. Use it only if there
        // is no other.
        if !prefixes.iter().all(Ipv6Addr::is_unique_local) {
            prefixes.retain(|prefix| !prefix.is_unique_local());
        }
        prefixes.sort_by_key(|prefix| ranks.get(prefix));
        (interface.clone(), prefixes)
    });
    merged.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_learn_a_prefix_at_different_times_merge_to_the_same_list() {
        let eth0 = |text: &str| {
            let prefixes = text
                .split_whitespace()
                .map(|prefix| prefix.parse().unwrap());
            InterfacePrefixes::from([("eth0".to_owned(), prefixes.collect())])
        };
        for (nodes, expected) in [
            (["3fff:1::", "3fff:2:: 3fff:1::"], "3fff:2:: 3fff:1::"),
            (["3fff:2::", "3fff:2:: 3fff:1::"], "3fff:2:: 3fff:1::"),
            (["fd00::", "3fff:2:: fd00::"], "3fff:2::"),
            (["", "fd00::"], "fd00::"),
        ] {
            let nodes = nodes.map(eth0);
            assert_eq!(merge_prefixes(nodes.iter()), eth0(expected));
            assert_eq!(merge_prefixes(nodes.iter().rev()), eth0(expected));
        }
    }
}

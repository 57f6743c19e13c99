//! Merges the IPv6 prefixes seen by all nodes, for pools whose addresses derive from an interface's
//! prefix.

use std::{collections::BTreeMap, net::Ipv6Addr};

use lb_model::{DesiredState, InterfacePrefixes};

/// Returns the IPv6 prefixes of the local interfaces that an address pool names, either to derive
/// addresses from their prefix or to run DHCP on them. The result is gossiped, and also shows other
/// nodes that this node has those interfaces.
pub(crate) fn ipv6_prefixes_used_by_address_pools(
    local_prefixes: &InterfacePrefixes,
    desired: &DesiredState,
) -> InterfacePrefixes {
    let pools = desired.pools.values();
    let names = pools.flat_map(|pool| {
        pool.ipv6_prefix_interface
            .iter()
            .chain(&pool.dhcp_interface)
    });
    let found = names.filter_map(|name| Some((name.clone(), local_prefixes.get(name)?.clone())));
    found.collect()
}

/// Merges the IPv6 prefixes that all nodes see on each interface into one list, most preferred
/// first. A prefix is included while any node has it, because a node that has just booted knows
/// only the newest. Each prefix gets the worst rank that any node gives it.
pub(crate) fn merge_ipv6_prefixes_of_all_nodes<'a>(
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
    fn merged_ipv6_prefix_list_is_the_same_whichever_node_learns_a_new_prefix_first() {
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
            assert_eq!(
                merge_ipv6_prefixes_of_all_nodes(nodes.iter()),
                eth0(expected)
            );
            assert_eq!(
                merge_ipv6_prefixes_of_all_nodes(nodes.iter().rev()),
                eth0(expected)
            );
        }
    }
}

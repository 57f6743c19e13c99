//! The IPv6 prefixes that pools follow, as all nodes together see them.

use std::{collections::BTreeMap, net::Ipv6Addr};

use lb_model::{Desired, Prefixes};

/// Those of this node's interfaces that pools name. Others see by this which node can speak DHCP.
pub(crate) fn named(own: &Prefixes, desired: &Desired) -> Prefixes {
    let pools = desired.pools.values();
    let names = pools.flat_map(|it| it.prefix_from.iter().chain(&it.dhcp));
    let found = names.filter_map(|name| Some((name.clone(), own.get(name)?.clone())));
    found.collect()
}

/// A prefix is valid while any node has it: one that has just booted knows only the new one. It is
/// current until any node has a better one.
pub(crate) fn merge<'a>(nodes: impl Iterator<Item = &'a Prefixes>) -> Prefixes {
    let mut ranks: BTreeMap<&String, BTreeMap<Ipv6Addr, usize>> = BTreeMap::new();
    for (interface, prefixes) in nodes.flatten() {
        let ranks = ranks.entry(interface).or_default();
        for (rank, prefix) in prefixes.iter().enumerate() {
            let worst = ranks.entry(*prefix).or_default();
            *worst = rank.max(*worst);
        }
    }
    let merged = ranks.into_iter().map(|(interface, ranks)| {
        let mut all: Vec<Ipv6Addr> = ranks.keys().copied().collect();
        // Home routers advertise a unique local prefix beside the provider's.
        if !all.iter().all(Ipv6Addr::is_unique_local) {
            all.retain(|it| !it.is_unique_local());
        }
        all.sort_by_key(|it| ranks.get(it));
        (interface.clone(), all)
    });
    merged.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_hear_of_a_prefix_at_different_times_agree() {
        let eth0 = |text: &str| {
            let prefixes = text.split_whitespace().map(|it| it.parse().unwrap());
            Prefixes::from([("eth0".to_owned(), prefixes.collect())])
        };
        for (nodes, expected) in [
            (["3fff:1::", "3fff:2:: 3fff:1::"], "3fff:2:: 3fff:1::"),
            (["3fff:2::", "3fff:2:: 3fff:1::"], "3fff:2:: 3fff:1::"),
            (["fd00::", "3fff:2:: fd00::"], "3fff:2::"),
            (["", "fd00::"], "fd00::"),
        ] {
            let nodes = nodes.map(eth0);
            assert_eq!(merge(nodes.iter()), eth0(expected));
            assert_eq!(merge(nodes.iter().rev()), eth0(expected));
        }
    }
}

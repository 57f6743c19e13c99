//! Merges the IPv6 prefixes seen by all nodes, for pools whose addresses derive from an interface's
//! prefix.

use std::{
    collections::BTreeMap,
    net::Ipv6Addr,
    time::{Duration, Instant},
};

use lb_model::{DesiredState, InterfacePrefixes};

/// The time for which the pools keep an interface's last prefixes after all nodes have lost them.
const PREFIX_HOLD_TIME: Duration = Duration::from_secs(60);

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

/// Keeps the address pools on their IPv6 prefixes while a link briefly goes down and up. The interface
/// has no prefix until the next router advertisement. Without this hold-down, the Services would lose
/// their addresses meanwhile, and with them their connections.
#[derive(Default)]
pub(crate) struct PrefixHoldDown {
    /// For each interface, the IPv6 prefixes that the pools use, and the time since which no node has
    /// had them. That time is `None` while a node still has them.
    prefixes_and_loss_time_by_interface: BTreeMap<String, (Vec<Ipv6Addr>, Option<Instant>)>,
}

impl PrefixHoldDown {
    /// Returns whether a pool uses a prefix that no node has.
    pub(crate) fn holds_lost_prefix(&self) -> bool {
        self.prefixes_and_loss_time_by_interface
            .values()
            .any(|(_, lost_at)| lost_at.is_some())
    }

    /// Restores an interface's previous prefixes in `current` if it has just lost all of them, or all but
    /// unique local ones.
    pub(crate) fn restore_lost_prefixes(&mut self, current: &mut InterfacePrefixes, now: Instant) {
        let rank = |prefixes: &[Ipv6Addr]| prefixes.first().map(|prefix| !prefix.is_unique_local());
        let mut previous = std::mem::take(&mut self.prefixes_and_loss_time_by_interface);
        for (interface, prefixes) in current {
            let held = previous.remove(interface).and_then(|(held, lost_at)| {
                let lost_at = lost_at.unwrap_or(now);
                let is_held = rank(prefixes) < rank(&held) && now < lost_at + PREFIX_HOLD_TIME;
                is_held.then_some((held, Some(lost_at)))
            });
            let latest = held.unwrap_or_else(|| (prefixes.clone(), None));
            prefixes.clone_from(&latest.0);
            self.prefixes_and_loss_time_by_interface
                .insert(interface.clone(), latest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_prefix_is_held_for_a_minute_unless_another_global_one_replaces_it() {
        let (mut hold_down, start) = (PrefixHoldDown::default(), Instant::now());
        let parse = |text: &str| Vec::from_iter(text.parse::<Ipv6Addr>().ok());
        for (second, seen, used) in [
            (0, "3fff:1::", "3fff:1::"),
            (500, "", "3fff:1::"),
            (559, "fd00::", "3fff:1::"),
            (560, "fd00::", "fd00::"),
            (561, "3fff:1::", "3fff:1::"),
            (562, "3fff:2::", "3fff:2::"),
        ] {
            let mut prefixes = InterfacePrefixes::from([("eth0".to_owned(), parse(seen))]);
            hold_down.restore_lost_prefixes(&mut prefixes, start + Duration::from_secs(second));
            assert_eq!(prefixes["eth0"], parse(used), "at {second} s");
        }
    }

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

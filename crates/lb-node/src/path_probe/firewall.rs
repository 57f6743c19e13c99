//! Finds the nftables rule that drops a packet, either by its counter or because no other rule
//! could have dropped it. This also covers rules written by iptables-nft.

use std::{collections::BTreeMap, io, thread::sleep, time::Duration};

use crate::net::nftables::{self, DroppingRule};

/// The time allowed for a packet to traverse all chains.
const TRAVERSAL_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of candidate rules to report. With more candidates, none is reported.
const MAX_REPORTED_RULES: usize = 3;

/// The packet count of each rule or chain policy that drops packets. The count is `None` if it has no
/// counter.
type DropCounters = BTreeMap<DroppingRule, Option<u64>>;

/// Calls `send` and returns the few rules that may have dropped the packet, or none if there are
/// many.
pub(super) fn find_dropping_rules(
    is_ipv6: bool,
    send: impl FnOnce() -> io::Result<()>,
) -> io::Result<Vec<DroppingRule>> {
    let before = read_drop_counters(is_ipv6)?;
    send()?;
    sleep(TRAVERSAL_DELAY);
    let after = read_drop_counters(is_ipv6)?;
    let incremented = after
        .iter()
        .filter(|(rule, count)| before.get(*rule) != Some(*count));
    let mut candidates: Vec<DroppingRule> = incremented.map(|(rule, _)| rule.clone()).collect();
    if candidates.is_empty() {
        let without_counter = after.iter().filter(|(_, count)| count.is_none());
        candidates = without_counter.map(|(rule, _)| rule.clone()).collect();
    }
    if candidates.len() > MAX_REPORTED_RULES {
        candidates.clear();
    }
    Ok(candidates)
}

fn read_drop_counters(is_ipv6: bool) -> io::Result<DropCounters> {
    let chains = nftables::list_base_chains()?
        .into_iter()
        .filter(|chain| chain.has_drop_policy);
    let policies = chains.map(|chain| {
        (
            DroppingRule {
                chain: chain.name,
                handle: None,
            },
            chain.packet_count,
        )
    });
    let rules = nftables::list_rules(None)?
        .into_iter()
        .filter(|rule| rule.drops_packets());
    let rules = rules.map(|rule| {
        let count = rule.count_packets();
        (
            DroppingRule {
                chain: rule.chain,
                handle: Some(rule.handle),
            },
            count,
        )
    });
    Ok(policies
        .chain(rules)
        .filter(|(rule, _)| rule.chain.family.sees_ip_version(is_ipv6))
        .collect())
}

//! Reads a host's rules, routes, addresses and sysctls in a form in which equal hosts have equal lines.

use std::collections::BTreeSet;

use naru_lab::NetNs;

use crate::network::NAMED_PRIORITIES;

/// The sysctls that are counters or random keys.
const VOLATILE_SYSCTLS: [&str; 3] = [
    "stable_secret",
    "net.netfilter.nf_conntrack_count",
    "net.ipv4.tcp_fastopen_key",
];
const LIST_RULES: &str =
    "ip -4 -details rule | sed 's/^/IPv4 /'; ip -6 -details rule | sed 's/^/IPv6 /'";

/// Returns the routing rules in their order, without their priorities and without the option that Naru adds to
/// `lookup local`.
pub(crate) fn list_rules(host: &NetNs) -> Vec<String> {
    let rules = host.run_shell(LIST_RULES).unwrap();
    let rules = rules.lines().map(|rule| {
        let mut words = Vec::from_iter(rule.split_whitespace().filter(|word| !word.ends_with(':')));
        if let Some(option) = words.iter().position(|word| *word == "suppress_ifgroup") {
            words.drain(option..=option + 1);
        }
        words.join(" ")
    });
    rules.collect()
}

/// Returns a line for each rule, route, address, link, table of nftables and sysctl.
pub(crate) fn list_all_settings(host: &NetNs) -> BTreeSet<String> {
    let script = "ip -4 route show table all; ip -6 route show table all
        ip -oneline address | sed -E 's/^[0-9]+: /address /'
        ip -brief link | sed -E 's/[@ ].*//; s/^/link /'
        nft list tables
        sysctl --ignore net 2>/dev/null";
    let lines = host.run_shell(script).unwrap();
    let lines = lines
        .lines()
        .filter(|line| !VOLATILE_SYSCTLS.iter().any(|name| line.contains(name)));
    let rules = host.run_shell(LIST_RULES).unwrap();
    let rules = rules
        .lines()
        .enumerate()
        .map(|(position, rule)| format!("rule {position}, {rule}"));
    lines.map(mask_link_local_addresses).chain(rules).collect()
}

/// Replaces link-local addresses, which follow from random MAC addresses.
fn mask_link_local_addresses(line: &str) -> String {
    let words = line.split_whitespace().map(|word| {
        if word.starts_with("fe80::") {
            "fe80::"
        } else {
            word
        }
    });
    Vec::from_iter(words).join(" ")
}

/// Returns an IPv6 rule of [`list_all_settings`] without its priority, if the kernel has chosen that.
pub(crate) fn strip_chosen_ipv6_priority(line: &str) -> Option<String> {
    let (position, rest) = line.split_once(", IPv6 ")?;
    let (priority, rule) = rest.split_once(':')?;
    let is_named =
        NAMED_PRIORITIES.contains(&priority.parse().ok()?) || rule.contains("lookup local");
    (!is_named).then(|| format!("{position}{rule}"))
}

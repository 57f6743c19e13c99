//! Checks the parsers of the host's filter rules on arbitrary bytes.

use super::{
    legacy::LegacyTable,
    names::TableFamily,
    ruleset::{BaseChain, Rule},
};
use crate::net::netfilter::Attributes;

/// Reads `bytes` as a chain and a rule of nftables, and as a table of iptables-legacy in each family.
pub fn check_filter_rules(bytes: &[u8]) {
    let _ = BaseChain::parse(TableFamily::Inet, Attributes(bytes));
    let _ = Rule::parse(Attributes(bytes));
    for is_ipv6 in [false, true] {
        let table = LegacyTable {
            name: "filter".to_owned(),
            is_ipv6,
            hook_by_offset: [(0, 1)].into(),
            entries: bytes.to_vec(),
        };
        let (base_chains, rules_by_chain) = table.convert();
        assert!(base_chains.iter().all(|chain| rules_by_chain.contains_key(&chain.name)));
    }
}

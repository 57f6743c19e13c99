//! Reads the kernel's nftables over netlink.

use std::{io, ops::ControlFlow};

use netlink_packet_netfilter::{
    NetfilterProtoFamily,
    nftables::{
        ChainMessage, DataAttribute, GenMessage, ListAttribute, NfTablesMessage, RuleAttribute,
        RuleMessage, SetAttribute, SetElementAttribute, SetElementList, SetElementMessage,
        SetMessage,
    },
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};

#[cfg(test)]
use super::tests::recording::send_netfilter_request;
use super::{
    names::{ChainName, TableFamily},
    ruleset::{BaseChain, Rule, Verdict, parse_verdict},
    sources::Sources,
};
use crate::net::netfilter::Attributes;
#[cfg(not(test))]
use crate::net::netfilter::send_netfilter_request;

const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
/// The size up to which a set is read. Lists of bans have tens of thousands of elements.
const MAX_SET_ELEMENTS: usize = 512;

/// Returns a number that changes with every change of a table, a rule or a set.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn read_generation() -> io::Result<u32> {
    const NFTA_GEN_ID: u16 = 1;
    let request = NfTablesMessage::GetGen(GenMessage { attributes: vec![] });
    let ids = collect_answers(request, NLM_F_ACK, None, |_, attributes| {
        attributes.get_u32(NFTA_GEN_ID)
    })?;
    ids.first()
        .copied()
        .ok_or(io::ErrorKind::InvalidData.into())
}

/// Returns whether `chain` of `table` has a rule, for IPv4 or IPv6.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn has_rules(table: &str, chain: &str) -> io::Result<bool> {
    // A dump of all families ends after the first table of that name.
    Ok(has_rules_in_family(TableFamily::Ip, table, chain)?
        || has_rules_in_family(TableFamily::Ip6, table, chain)?)
}

fn has_rules_in_family(family: TableFamily, table: &str, chain: &str) -> io::Result<bool> {
    let (attributes, mut has_rule) = (build_chain_selector(table, chain), false);
    let request = NfTablesMessage::GetRule(RuleMessage { attributes });
    // The chain may have many thousands of rules, so only the first is read.
    send_netfilter_request(request, NLM_F_DUMP, (family as u8).into(), |_, _| {
        has_rule = true;
        ControlFlow::Break(())
    })?;
    Ok(has_rule)
}

pub(super) fn list_base_chains() -> io::Result<Vec<BaseChain>> {
    let request = NfTablesMessage::GetChain(ChainMessage { attributes: vec![] });
    collect_answers(request, NLM_F_DUMP, None, |family, attributes| {
        BaseChain::parse(family?, attributes)
    })
}

/// Returns the rules of `chain` in their order.
pub(super) fn list_rules(chain: &ChainName) -> io::Result<Vec<Rule>> {
    let attributes = build_chain_selector(&chain.table, &chain.name);
    let request = NfTablesMessage::GetRule(RuleMessage { attributes });
    collect_answers(request, NLM_F_DUMP, Some(chain.family), |_, rule| {
        Rule::parse(rule)
    })
}

/// An element of a set, or of a map.
#[derive(Clone)]
pub(super) struct SetElement {
    pub(super) verdict: Option<Verdict>,
}

/// Returns the element with `key`, or the interval around it, from a set in the table of `chain`.
pub(super) fn find_set_element(
    chain: &ChainName,
    set: &str,
    key: &[u8],
) -> io::Result<Option<SetElement>> {
    let key = SetElementAttribute::Key(DataAttribute::Value(key.to_vec()));
    let attributes = vec![
        SetElementList::Table(chain.table.clone()),
        SetElementList::Set(set.to_owned()),
        SetElementList::Elements(vec![ListAttribute::Element(vec![key])]),
    ];
    let request = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
    // NFTA_LIST_ELEM is 1. NFTA_SET_ELEM_DATA and NFTA_DATA_VERDICT are 2.
    let parse = |_, answer: Attributes<'_>| {
        let element = answer.get_nested(NFTA_SET_ELEM_LIST_ELEMENTS).get_nested(1);
        Some(SetElement {
            verdict: parse_verdict(element.get_nested(2).get_nested(2)),
        })
    };
    match collect_answers(request, NLM_F_ACK, Some(chain.family), parse) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => Ok(found?.pop()),
    }
}

/// Returns the addresses in a set of the table of `chain`. Returns `None` if they are many, or expire, of which nftables
/// sends no notification.
pub(super) fn list_addresses_in_set(chain: &ChainName, set: &str) -> io::Result<Option<Sources>> {
    const NFT_SET_INTERVAL: u32 = 4;
    const NFT_SET_TIMEOUT_OR_EVAL: u32 = 0x10 | 0x20;
    const NFT_SET_ELEM_INTERVAL_END: u32 = 1;
    let attributes = vec![
        SetAttribute::Table(chain.table.clone()),
        SetAttribute::Name(set.to_owned()),
    ];
    let request = NfTablesMessage::GetSet(SetMessage { attributes });
    // NFTA_SET_FLAGS is 3, and is left out if no flag is set.
    let flags = collect_answers(request, NLM_F_ACK, Some(chain.family), |_, set| {
        set.get_u32(3)
    })?;
    let flags = flags.first().copied().unwrap_or_default();
    if flags & NFT_SET_TIMEOUT_OR_EVAL != 0 {
        return Ok(None);
    }
    let attributes = vec![
        SetElementList::Table(chain.table.clone()),
        SetElementList::Set(set.to_owned()),
    ];
    let request = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
    let mut keys = Vec::new();
    send_netfilter_request(
        request,
        NLM_F_DUMP,
        (chain.family as u8).into(),
        |_, answer| {
            // NFTA_SET_ELEM_KEY and NFTA_DATA_VALUE are 1, and NFTA_SET_ELEM_FLAGS is 3.
            let elements = answer.get_nested(NFTA_SET_ELEM_LIST_ELEMENTS).iter();
            keys.extend(elements.map(|(_, element)| {
                let element = Attributes(element);
                let is_start =
                    element.get_u32(3).unwrap_or_default() & NFT_SET_ELEM_INTERVAL_END == 0;
                (
                    element
                        .get_nested(1)
                        .get_bytes(1)
                        .unwrap_or_default()
                        .to_vec(),
                    is_start,
                )
            }));
            match keys.len() > MAX_SET_ELEMENTS {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        },
    )?;
    if keys.len() > MAX_SET_ELEMENTS {
        return Ok(None);
    } else if flags & NFT_SET_INTERVAL == 0 {
        return Ok(keys
            .iter()
            .map(|(key, _)| Sources::from_bytes(key, key))
            .collect());
    }
    // An interval reaches from its start up to the key that ends it, or else to the last address.
    keys.sort();
    let mut sources = Sources::default();
    for (key, is_start) in keys {
        let Some(from_here) = Sources::from_bytes(&key, &vec![0xff; key.len()]) else {
            return Ok(None);
        };
        match is_start {
            true => sources |= &from_here,
            false => sources -= &from_here,
        }
    }
    Ok(Some(sources))
}

fn build_chain_selector(table: &str, chain: &str) -> Vec<RuleAttribute> {
    vec![
        RuleAttribute::Table(table.to_owned()),
        RuleAttribute::Chain(chain.to_owned()),
    ]
}

/// Sends a request about one family or all, and collects the answers that `parse` accepts.
fn collect_answers<T>(
    request: NfTablesMessage,
    flags: u16,
    family: Option<TableFamily>,
    parse: impl Fn(Option<TableFamily>, Attributes<'_>) -> Option<T>,
) -> io::Result<Vec<T>> {
    let family = family.map_or(NetfilterProtoFamily::Unspec, |family| (family as u8).into());
    let mut answers = Vec::new();
    send_netfilter_request(request, flags, family, |family, attributes| {
        answers.extend(parse(TableFamily::from_number(family.into()), attributes));
        ControlFlow::Continue(())
    })?;
    Ok(answers)
}

//! Converts a table of iptables-legacy into chains and rules as iptables-nft would write them. Performs no I/O.

use std::collections::BTreeMap;

use super::{
    names::{ChainName, TableFamily},
    ruleset::{BaseChain, Expression, Rule, Verdict, convert_xt_target},
};
use crate::net::netfilter::parse_string;

/// The names of the built-in chains, by hook.
const HOOK_NAMES: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
/// The length of the header of a match or a target: a size, a name and a revision.
const EXTENSION_HEADER_LEN: usize = 32;
const INTERFACE_NAME_LEN: usize = 16;

/// A table of iptables-legacy, as the kernel returns it.
#[derive(Debug)]
pub struct LegacyTable {
    /// The table's name, such as `filter`.
    pub name: String,
    /// Whether the table is one of `ip6tables`.
    pub is_ipv6: bool,
    /// The hook of each built-in chain, by the offset of its first entry.
    pub hook_by_offset: BTreeMap<usize, u32>,
    /// The sequence of `struct ipt_entry` or `struct ip6t_entry`.
    pub entries: Vec<u8>,
}

/// An entry of a table: a rule, the policy at the end of a chain, or the name before a user's chain.
struct Entry<'a> {
    offset: usize,
    /// The conditions on addresses, interfaces and the protocol.
    header: &'a [u8],
    matches: Vec<Extension<'a>>,
    target: Extension<'a>,
}

/// A match or a target.
struct Extension<'a> {
    name: String,
    revision: u8,
    data: &'a [u8],
}

impl LegacyTable {
    /// Returns whether a user-defined chain has an entry besides the RETURN at its end.
    pub fn has_rules(&self, chain: &str) -> bool {
        let is_name = |entry: &Entry<'_>| entry.target.name == "ERROR";
        let mut entries = self.split_entries();
        entries.any(|entry| is_name(&entry) && parse_name(entry.target.data) == chain)
            && entries.nth(1).is_some_and(|entry| !is_name(&entry))
    }

    /// Returns the built-in chains, and the rules of all chains. A rule's handle is its number in the chain.
    pub(super) fn convert(&self) -> (Vec<BaseChain>, BTreeMap<ChainName, Vec<Rule>>) {
        let family = if self.is_ipv6 {
            TableFamily::Ip6
        } else {
            TableFamily::Ip
        };
        let name_chain = |name: &str| ChainName {
            family,
            table: format!("legacy-{}", self.name),
            name: name.to_owned(),
        };
        let (mut chains, mut next_name) =
            (BTreeMap::<usize, (String, Vec<Entry<'_>>)>::new(), None);
        for entry in self.split_entries() {
            if entry.target.name == "ERROR" {
                next_name = Some(parse_name(entry.target.data));
                continue;
            }
            let built_in = self
                .hook_by_offset
                .get(&entry.offset)
                .and_then(|hook| HOOK_NAMES.get(*hook as usize));
            if let Some(name) = built_in.map(|name| (*name).to_owned()).or(next_name.take()) {
                chains.insert(entry.offset, (name, Vec::new()));
            }
            if let Some(mut chain) = chains.last_entry() {
                chain.get_mut().1.push(entry);
            }
        }
        // The values of `enum nf_ip_hook_priorities`.
        let priority = match self.name.as_str() {
            "raw" => -300,
            "mangle" => -150,
            _ => 0,
        };
        let (mut base_chains, mut rules_by_chain) = (Vec::new(), BTreeMap::new());
        let find_chain = |offset: usize| Some(chains.get(&offset)?.0.clone());
        for (offset, (name, entries)) in &chains {
            let Some((policy, entries)) = entries.split_last() else {
                continue;
            };
            base_chains.extend(self.hook_by_offset.get(offset).map(|&hook| BaseChain {
                name: name_chain(name),
                hook,
                priority,
                devices: Vec::new(),
                is_nat: false,
                has_drop_policy: self.convert_target(policy, find_chain) == Some(Verdict::Drop),
            }));
            let rules = (1..).zip(entries).map(|(handle, entry)| {
                let mut expressions = self
                    .convert_conditions(entry)
                    .unwrap_or_else(|| vec![Expression::Unknown]);
                expressions.extend(match entry.target.name.as_str() {
                    "" => self
                        .convert_target(entry, find_chain)
                        .map(Expression::Verdict),
                    name => Some(convert_xt_target(name)),
                });
                Rule {
                    handle,
                    expressions,
                }
            });
            rules_by_chain.insert(name_chain(name), rules.collect());
        }
        (base_chains, rules_by_chain)
    }

    fn split_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        // The offset of the fields `target_offset` and `next_offset`, and the size of an entry's fixed part.
        let (offsets_at, header_len) = if self.is_ipv6 { (140, 168) } else { (88, 112) };
        let mut next_offset = 0;
        std::iter::from_fn(move || {
            let (offset, bytes) = (next_offset, self.entries.get(next_offset..)?);
            let entry_len = usize::from(read_u16(bytes, offsets_at + 2)?);
            let mut matches = split_extensions(bytes.get(header_len..entry_len)?);
            next_offset += entry_len;
            Some(Entry {
                offset,
                header: bytes.get(..header_len)?,
                target: matches.pop()?,
                matches,
            })
        })
    }

    /// Returns the fields `flags` and `invflags` of an entry, which follow its protocol.
    fn read_flags(&self, entry: &Entry<'_>) -> Option<[u8; 2]> {
        entry
            .header
            .get(if self.is_ipv6 { 131 } else { 82 }..)?
            .first_chunk()
            .copied()
    }

    /// Returns `None` for a rule that matches only fragments.
    fn convert_conditions(&self, entry: &Entry<'_>) -> Option<Vec<Expression>> {
        const IPT_F_FRAG: u8 = 1;
        const IPT_INV_FRAG: u8 = 0x20;
        let [flags, inversions] = self.read_flags(entry)?;
        if !self.is_ipv6 && flags & IPT_F_FRAG != 0 && inversions & IPT_INV_FRAG == 0 {
            return None;
        }
        let (len, source_offset) = if self.is_ipv6 { (16, 8) } else { (4, 12) };
        let (addresses, rest) = entry.header.split_at_checked(4 * len)?;
        let (addresses, names) = (
            Vec::from_iter(addresses.chunks(len)),
            Vec::from_iter(rest.chunks(INTERFACE_NAME_LEN)),
        );
        let protocol = [read_u16(rest, 4 * INTERFACE_NAME_LEN)? as u8];
        let load_address = |offset| Expression::LoadPayload {
            base: 1,
            offset,
            len,
        };
        // Each condition has a load, a value, a mask, and its bit in `invflags`.
        let conditions: [(Expression, &[u8], &[u8], u8); 5] = [
            (
                Expression::LoadMeta { key: 6 },
                names.first()?,
                names.get(2)?,
                0x01,
            ),
            (
                Expression::LoadMeta { key: 7 },
                names.get(1)?,
                names.get(3)?,
                0x02,
            ),
            (
                load_address(source_offset),
                addresses[0],
                addresses[2],
                0x08,
            ),
            (
                load_address(source_offset + len),
                addresses[1],
                addresses[3],
                0x10,
            ),
            (
                Expression::LoadMeta { key: 16 },
                &protocol,
                if protocol == [0] { &[0] } else { &[0xff] },
                0x40,
            ),
        ];
        let of_header = conditions
            .into_iter()
            .flat_map(|(load, value, mask, inversion)| {
                let value = value
                    .iter()
                    .zip(mask)
                    .map(|(byte, mask)| byte & mask)
                    .collect();
                [
                    load,
                    Expression::Bitwise {
                        mask: mask.to_vec(),
                        xor: vec![0; mask.len()],
                    },
                    Expression::Compare {
                        operator: (inversions & inversion != 0).into(),
                        value,
                    },
                ]
            });
        let of_matches = entry.matches.iter().map(
            |Extension {
                 name,
                 revision,
                 data,
             }| Expression::XtMatch {
                name: name.clone(),
                revision: (*revision).into(),
                info: data.to_vec(),
            },
        );
        Some(of_header.chain(of_matches).collect())
    }

    /// Returns the verdict of an entry's standard target. `find_chain` names the chain at an offset.
    fn convert_target(
        &self,
        entry: &Entry<'_>,
        find_chain: impl Fn(usize) -> Option<String>,
    ) -> Option<Verdict> {
        let goto_flag = if self.is_ipv6 { 4 } else { 2 };
        // The standard target has no name. It holds an offset, or a verdict as -verdict - 1.
        match (
            entry.target.name.as_str(),
            i32::from_ne_bytes(*entry.target.data.first_chunk()?),
        ) {
            ("", -1) => Some(Verdict::Drop),
            ("", -2) => Some(Verdict::Accept),
            ("", -5) => Some(Verdict::Return),
            ("", offset) => {
                let chain = find_chain(offset.try_into().ok()?)?;
                Some(if self.read_flags(entry)?[0] & goto_flag == 0 {
                    Verdict::Jump(chain)
                } else {
                    Verdict::Goto(chain)
                })
            }
            _ => None,
        }
    }
}

fn split_extensions(mut bytes: &[u8]) -> Vec<Extension<'_>> {
    let split_next = || {
        let (extension, rest) = bytes.split_at_checked(read_u16(bytes, 0)?.into())?;
        let (header, data) = extension.split_first_chunk::<EXTENSION_HEADER_LEN>()?;
        let [_, _, name @ .., revision] = header;
        bytes = rest;
        Some(Extension {
            name: parse_name(name),
            revision: *revision,
            data,
        })
    };
    std::iter::from_fn(split_next).collect()
}

/// Parses a C string whose buffer may hold more after its end.
fn parse_name(bytes: &[u8]) -> String {
    parse_string(bytes.split(|byte| *byte == 0).next().unwrap_or_default())
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

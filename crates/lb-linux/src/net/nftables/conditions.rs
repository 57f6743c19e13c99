//! Separates a rule's conditions on the client from those that are the same for all clients of a frontend. Performs no I/O.

use std::net::SocketAddr;

use super::{ruleset::Expression, sources::Sources};

/// The ways in which conditions select clients, from the most exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selection {
    /// No condition concerns the source.
    #[default]
    Everybody,
    /// The conditions name addresses.
    Addresses,
    /// A list that changes apart from the rule has the clients.
    Listed,
    /// Such a list has all other clients.
    Unlisted,
}

/// The conditions of a rule. The default may match anybody.
#[derive(Default)]
pub(super) struct Conditions {
    pub(super) selection: Selection,
    /// The clients that may match, or `None` for all.
    pub(super) sources: Option<Sources>,
    /// Whether those clients certainly fulfil the conditions on the source.
    pub(super) are_sources_exact: bool,
    /// The rest of the rule.
    pub(super) others: Vec<Expression>,
}

/// The elements of a set, if it can be read, and whether they never change.
pub(super) type SetContents = (Option<Sources>, bool);

impl Conditions {
    /// Splits a rule for the packets to `destination`. Its address or its port may be unspecified, and then stands for all.
    pub(super) fn split_rule(
        mut expressions: &[Expression],
        destination: SocketAddr,
        mut read_set: impl FnMut(&str) -> SetContents,
    ) -> Self {
        let everybody = || Sources::cover_family_of(destination.ip());
        let (start, address_len) = if destination.is_ipv6() {
            (8, 16)
        } else {
            (12, 4)
        };
        let mut split = Self {
            are_sources_exact: true,
            ..Self::default()
        };
        while let [expression, rest @ ..] = expressions {
            expressions = rest;
            let continues_key = split.others.last().is_some_and(Expression::is_load);
            let test = match *expression {
                Expression::LoadPayload {
                    base: 1,
                    offset,
                    len,
                } if offset == start && !continues_key => {
                    parse_test_of_source(len, address_len, &mut expressions, &mut read_set)
                }
                Expression::XtMatch {
                    ref name, ref info, ..
                } => parse_xt_test_of_source(name, info, address_len),
                _ => None,
            };
            let Some(test) = test else {
                if loads_part_of_source(expression, start..start + address_len) {
                    split.selection = split.selection.max(Selection::Listed);
                }
                split
                    .others
                    .push(mask_destination_test(expression, destination));
                continue;
            };
            let rest = test
                .rest
                .iter()
                .map(|rest| mask_destination_test(rest, destination));
            split.others.extend(rest);
            let sources = test.sources.map(|sources| match test.is_inverted {
                true => &everybody() - &sources,
                false => sources,
            });
            split.selection = split
                .selection
                .max(match (test.is_fixed, test.is_inverted) {
                    // iptables-legacy gives each rule a source, which is mostly the whole family.
                    (true, _) if sources == Some(everybody()) => Selection::Everybody,
                    (true, _) if sources.is_some() => Selection::Addresses,
                    (_, false) => Selection::Listed,
                    (_, true) => Selection::Unlisted,
                });
            split.are_sources_exact &= sources.is_some();
            split.sources = match (split.sources.take(), sources) {
                (Some(earlier), Some(sources)) => Some(&earlier & &sources),
                (earlier, sources) => earlier.or(sources),
            };
        }
        split
    }
}

/// One condition on the source.
#[derive(Default)]
struct SourceTest {
    /// The addresses that it names, if they are known.
    sources: Option<Sources>,
    /// Whether they change only with the rule.
    is_fixed: bool,
    is_inverted: bool,
    /// The test of the destination, if nft has merged it with this one.
    rest: Vec<Expression>,
}

/// Parses the expressions that follow a load of `len` bytes from the start of the source, and takes them off `following`.
fn parse_test_of_source(
    len: usize,
    address_len: usize,
    following: &mut &[Expression],
    read_set: &mut impl FnMut(&str) -> SetContents,
) -> Option<SourceTest> {
    let (mut mask, tests) = match *following {
        [Expression::Bitwise { mask, xor }, tests @ ..] if xor.iter().all(|byte| *byte == 0) => {
            (mask.clone(), tests)
        }
        tests => (vec![0xff; len], tests),
    };
    mask.resize(address_len, 0);
    let is_whole_address = len == address_len && mask.iter().all(|byte| *byte == 0xff);
    let (test, rest) = tests.split_first()?;
    let parsed = match test {
        &Expression::Compare {
            operator: operator @ (0 | 1),
            ref value,
        } if operator == 0 || len <= address_len => {
            let bits = mask
                .iter()
                .flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
            let (value, of_destination) = value.split_at(value.len().min(address_len));
            let mut first = value.to_vec();
            first.resize(address_len, 0);
            let last = Vec::from_iter(first.iter().zip(&mask).map(|(byte, mask)| byte | !mask));
            let load = Expression::LoadPayload {
                base: 1,
                offset: if address_len == 4 { 16 } else { 24 },
                len: of_destination.len(),
            };
            let value = of_destination.to_vec();
            SourceTest {
                sources: Sources::from_bytes(&first, &last).filter(|_| bits.rev().is_sorted()),
                is_fixed: true,
                is_inverted: operator == 1,
                rest: match value.is_empty() {
                    true => Vec::new(),
                    false => vec![load, Expression::Compare { operator, value }],
                },
            }
        }
        // nft writes a range as two comparisons, with `>=` and `<=`.
        Expression::Compare {
            operator: 5,
            value: first,
        } if is_whole_address => {
            let [
                Expression::Compare {
                    operator: 3,
                    value: last,
                },
                rest @ ..,
            ] = rest
            else {
                return None;
            };
            *following = rest;
            return Some(test_range(first, last, false));
        }
        Expression::Range {
            is_inverted,
            first,
            last,
        } if is_whole_address => test_range(first, last, *is_inverted),
        Expression::Lookup { is_inverted, set } if is_whole_address => {
            let (sources, is_fixed) = read_set(set);
            SourceTest {
                sources,
                is_fixed,
                is_inverted: *is_inverted,
                rest: Vec::new(),
            }
        }
        _ => return None,
    };
    *following = rest;
    Some(parsed)
}

/// Parses a match of iptables, if it concerns only the source. The structures are in linux/netfilter/xt_*.h.
fn parse_xt_test_of_source(name: &str, info: &[u8], address_len: usize) -> Option<SourceTest> {
    const IPSET_INV_MATCH: u8 = 1;
    const IPSET_DIM_ONE_SRC: u8 = 2;
    const IPRANGE_SRC: u8 = 1;
    const IPRANGE_SRC_INV: u8 = 0x10;
    let test_list = |is_inverted| {
        Some(SourceTest {
            is_inverted,
            ..SourceTest::default()
        })
    };
    match name {
        "set" if info.get(3)? & IPSET_DIM_ONE_SRC != 0 => test_list(info[3] & IPSET_INV_MATCH != 0),
        "iprange" if info.get(64)? & !IPRANGE_SRC_INV == IPRANGE_SRC => {
            let [first, last] = [0, 16].map(|offset| &info[offset..offset + address_len]);
            Some(test_range(first, last, info[64] & IPRANGE_SRC_INV != 0))
        }
        "geoip" | "mac" | "recent" => test_list(false),
        _ => None,
    }
}

fn test_range(first: &[u8], last: &[u8], is_inverted: bool) -> SourceTest {
    SourceTest {
        sources: Sources::from_bytes(first, last),
        is_fixed: true,
        is_inverted,
        rest: Vec::new(),
    }
}

fn loads_part_of_source(expression: &Expression, source: std::ops::Range<usize>) -> bool {
    const SOURCE_MAC_OFFSET: usize = 6;
    match *expression {
        Expression::LoadPayload {
            base: 0, offset, ..
        } => offset == SOURCE_MAC_OFFSET,
        Expression::LoadPayload {
            base: 1, offset, ..
        } => source.contains(&offset),
        _ => false,
    }
}

/// Replaces an expression whose result differs between the packets to `destination` by one that is not understood.
fn mask_destination_test(expression: &Expression, destination: SocketAddr) -> Expression {
    const UNKNOWN_LOAD: Expression = Expression::LoadMeta { key: u32::MAX };
    const ALL_PORTS: [u8; 4] = [0, 0, 0xff, 0xff];
    let (protocol, address) = if destination.is_ipv6() {
        (6, 24..40)
    } else {
        (9, 16..20)
    };
    let (has_address, has_port) = (!destination.ip().is_unspecified(), destination.port() != 0);
    match expression {
        &Expression::LoadPayload { base, offset, len } => {
            let is_of_frontend = match base {
                1 => (offset, len) == (protocol, 1) || has_address && address.contains(&offset),
                // The destination port, and the flags of a SYN.
                2 => has_port && (offset, len) == (2, 2) || (offset, len) == (13, 1),
                _ => false,
            };
            if is_of_frontend {
                expression.clone()
            } else {
                UNKNOWN_LOAD
            }
        }
        Expression::XtMatch { name, info, .. } => {
            let are_ports_known =
                || info.starts_with(&ALL_PORTS) && (has_port || info[4..].starts_with(&ALL_PORTS));
            let is_of_frontend = match name.as_str() {
                // The byte 8 of `xt_tcp` names a TCP option.
                "tcp" => are_ports_known() && info.get(8) == Some(&0),
                "udp" => are_ports_known(),
                "multiport" => has_port && info.first() == Some(&1),
                "addrtype" => false,
                _ => true,
            };
            if is_of_frontend {
                expression.clone()
            } else {
                Expression::Unknown
            }
        }
        _ => expression.clone(),
    }
}

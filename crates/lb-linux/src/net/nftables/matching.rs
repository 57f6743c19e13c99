//! Decides whether a rule matches a packet. Performs no I/O.

use std::io;

use super::{
    client::SetElement,
    packet::{Operand, PacketView},
    ruleset::{Expression, Verdict, XT_CONNTRACK_STATE_ONLY},
};

/// The share of the traced packets that fulfil a condition. That of several conditions is the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Share {
    None,
    /// The condition is not understood. Most such conditions are checks of sanity, such as `rpfilter`,
    /// which pod networks and firewalls install by default.
    Unknown,
    /// The condition tells packets apart, by their source, their mark or their rate.
    Some,
    All,
}

impl Share {
    const fn from_bool(is_true: bool) -> Self {
        if is_true { Self::All } else { Self::None }
    }

    const fn invert_if(self, is_inverted: bool) -> Self {
        match (self, is_inverted) {
            (Self::None, true) => Self::All,
            (Self::All, true) => Self::None,
            _ => self,
        }
    }
}

impl PacketView<'_> {
    /// Returns the share of the packets that fulfil all conditions of a rule, and its verdict if it has one.
    /// `find_element` looks a key up in a set.
    pub(super) fn match_rule(
        &self,
        expressions: &[Expression],
        mut find_element: impl FnMut(&str, &[u8]) -> io::Result<Option<SetElement>>,
    ) -> (Share, Option<Verdict>) {
        let (mut share, mut verdict) = (Share::All, None);
        let (mut operand, mut follows_load) = (None, false);
        for expression in expressions {
            let continues_key = std::mem::take(&mut follows_load);
            let mut load = |loaded: Option<Operand>| {
                operand = match continues_key {
                    true => operand.take().zip(loaded).map(concatenate_fields),
                    false => loaded,
                };
                follows_load = true;
                Some(Share::All)
            };
            let of_expression = match expression {
                &Expression::LoadPayload { base, offset, len } => {
                    load(self.load_payload(base, offset, len))
                }
                &Expression::LoadMeta { key } => load(self.load_meta(key)),
                &Expression::LoadConntrack { key } => load(self.load_conntrack(key)),
                Expression::Bitwise { mask, xor } => {
                    for bytes in operand.iter_mut().flatten() {
                        for ((byte, mask), xor) in bytes.iter_mut().zip(mask).zip(xor) {
                            *byte = *byte & mask ^ xor;
                        }
                    }
                    Some(Share::All)
                }
                Expression::Compare { operator, value } => operand
                    .as_ref()
                    .and_then(|operand| compare_operand(operand, *operator, value)),
                Expression::Range {
                    is_inverted,
                    first,
                    last,
                } => operand
                    .as_ref()
                    .map(|operand| match_range(operand, first, last).invert_if(*is_inverted)),
                Expression::Lookup { is_inverted, set } => {
                    operand.as_ref().map(|[lowest, highest]| {
                        match (find_element(set, lowest), find_element(set, highest)) {
                            (Ok(Some(_)), Ok(Some(_))) => Share::from_bool(!is_inverted),
                            (Ok(None), _) if lowest == highest => Share::from_bool(*is_inverted),
                            // A set that cannot be queried may hold the key too.
                            _ => Share::Some,
                        }
                    })
                }
                Expression::XtMatch {
                    name,
                    revision,
                    info,
                } => self.match_xt(name, *revision, info),
                Expression::VerdictMap { set } => {
                    let key = operand
                        .as_ref()
                        .filter(|[lowest, highest]| lowest == highest);
                    let element = key.and_then(|[key, _]| find_element(set, key).ok());
                    // A map that cannot be queried may accept the packet.
                    verdict = element
                        .clone()
                        .map_or(Some(Verdict::Accept), |element| element?.verdict);
                    element.map(|_| Share::from_bool(verdict.is_some()))
                }
                Expression::Verdict(own) => {
                    verdict = Some(own.clone());
                    Some(Share::All)
                }
                Expression::Reject => {
                    verdict = Some(Verdict::Drop);
                    Some(Share::All)
                }
                Expression::Limit => Some(Share::Some),
                Expression::SetMark | Expression::SetTos | Expression::SideEffect => {
                    Some(Share::All)
                }
                Expression::LoadDestinationType { .. }
                | Expression::Defer
                | Expression::Unknown => {
                    operand = None;
                    None
                }
            };
            share = share.min(of_expression.unwrap_or(Share::Unknown));
            if share == Share::None {
                break;
            }
        }
        (share, verdict)
    }

    /// Evaluates a match of iptables, whose structures are in linux/netfilter/xt_*.h.
    fn match_xt(&self, name: &str, revision: u32, info: &[u8]) -> Option<Share> {
        let read_u16 =
            |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let read_u32 =
            |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let (source_port, port) = (self.packet.source_port, self.destination.port());
        let match_ports = |inversions: u8| {
            let has_source = (read_u16(0)?..=read_u16(2)?).contains(&source_port);
            let has_destination = (read_u16(4)?..=read_u16(6)?).contains(&port);
            Some(has_source == (inversions & 1 == 0) && has_destination == (inversions & 2 == 0))
        };
        Some(match (name, revision) {
            ("comment", _) => Share::All,
            ("udp", _) => Share::from_bool(match_ports(*info.get(8)?)?),
            ("tcp", _) => {
                let [option, mask, flags, inversions] = *info.get(8..)?.first_chunk()?;
                let has_flags = (self.tcp_flags() & mask == flags) == (inversions & 4 == 0);
                Share::from_bool(option == 0 && has_flags && match_ports(inversions)?)
            }
            ("multiport", 1) => {
                // The sides are the source, the destination, and either.
                let [side, count] = *info.first_chunk()?;
                let mut has_port = false;
                for index in 0..usize::from(count) {
                    let last_index = index + usize::from(*info.get(32 + index)?);
                    let range = read_u16(2 + 2 * index)?..=read_u16(2 + 2 * last_index)?;
                    has_port |= side != 1 && range.contains(&source_port)
                        || side != 0 && range.contains(&port);
                }
                Share::from_bool(has_port).invert_if(*info.get(47)? != 0)
            }
            ("conntrack", 2 | 3) => {
                const DNAT_STATE_BIT: u32 = 1 << 7;
                const UNTRACKED_STATE_BIT: u32 = 1 << 8;
                let (conditions, inversions, states) =
                    (read_u16(146)?, read_u16(148)?, read_u16(150)?);
                let state = self.conntrack_state().unwrap_or(UNTRACKED_STATE_BIT)
                    | (DNAT_STATE_BIT * u32::from(self.is_translated()));
                let has_state = u32::from(states) & state != 0;
                // The lowest bit stands for the state.
                match conditions & 1 == 0 || has_state == (inversions & 1 == 0) {
                    true if conditions & !XT_CONNTRACK_STATE_ONLY != 0 => Share::Some,
                    is_in_state => Share::from_bool(is_in_state),
                }
            }
            ("addrtype", 1) => {
                // The bits 1 and 2 of a mask stand for the types UNICAST and LOCAL.
                let has_type = |mask: u16, is_local: bool, inversion: u32| {
                    mask == 0 || (mask & (2 << u8::from(is_local)) != 0) == (inversion == 0)
                };
                let (packet, inversions) = (self.packet, read_u32(4)?);
                Share::from_bool(
                    has_type(read_u16(0)?, packet.ingress.is_none(), inversions & 1)
                        && has_type(read_u16(2)?, packet.egress.is_none(), inversions & 2),
                )
            }
            ("mark", 1) if self.mark.unknown_bits & read_u32(4)? == 0 => {
                Share::from_bool(self.mark.value & read_u32(4)? == read_u32(0)?)
                    .invert_if(*info.get(8)? != 0)
            }
            (
                "set" | "iprange" | "mac" | "geoip" | "mark" | "connmark" | "limit" | "hashlimit"
                | "connlimit" | "recent" | "time",
                _,
            ) => Share::Some,
            _ => return None,
        })
    }
}

/// Makes one key of consecutive loads, with each field padded to whole registers.
fn concatenate_fields((mut key, field): (Operand, Operand)) -> Operand {
    for (key, field) in key.iter_mut().zip(field) {
        key.resize(key.len().next_multiple_of(4), 0);
        key.extend(field);
        key.resize(key.len().next_multiple_of(4), 0);
    }
    key
}

/// Evaluates `cmp`, whose operators are ==, !=, <, <=, > and >=. A short `value` is a prefix.
fn compare_operand([lowest, highest]: &Operand, operator: u32, value: &[u8]) -> Option<Share> {
    let prefix = [lowest.get(..value.len())?, highest.get(..value.len())?].map(<[u8]>::to_vec);
    let share = match operator {
        0 | 1 => match_range(&prefix, value, value),
        3 | 4 => match_range(&prefix, &[], value),
        _ => match_range(&prefix, value, &vec![0xff; value.len()]),
    };
    Some(share.invert_if(matches!(operator, 1 | 2 | 4)))
}

fn match_range([one, other]: &Operand, first: &[u8], last: &[u8]) -> Share {
    let (lowest, highest) = (one.min(other).as_slice(), one.max(other).as_slice());
    if highest < first || last < lowest {
        Share::None
    } else if first <= lowest && highest <= last {
        Share::All
    } else {
        Share::Some
    }
}

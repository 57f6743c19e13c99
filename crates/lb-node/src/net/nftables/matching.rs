//! Decides whether a rule matches the first packet of a connection from an unknown client. Performs no I/O.
//!
//! A condition that tells clients apart, such as a source address, a set or a mark, matches some of them. A
//! condition that is not understood matches none: those are checks of sanity, such as `rpfilter`, which pod
//! networks and firewalls install by default.

use std::{
    cmp::Ordering,
    io,
    net::{IpAddr, SocketAddr},
};

use lb_common::Protocol;

use super::{
    client::SetElement,
    ruleset::{Expression, Verdict},
};

/// A part of a packet's path through netfilter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterStage {
    /// The ingress hook, and PREROUTING before the nat table.
    BeforeDnat,
    /// The rest of PREROUTING, and FORWARD.
    AfterDnat,
    /// OUTPUT, for a packet of the host.
    Output,
}

/// The first packet of a connection, as far as it is the same for all clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NewConnection {
    /// The place at which netfilter sees the packet.
    pub stage: FilterStage,
    /// The index and the name of the interface by which the packet arrives, and by which it leaves.
    pub interface: (u32, String),
    /// The destination at that place.
    pub destination: SocketAddr,
    /// The transport protocol.
    pub protocol: Protocol,
}

/// The clients whose packets fulfil a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clients {
    None,
    Some,
    All,
}

/// The bytes of a register. A byte that depends on the client is `None`.
type Operand = Vec<Option<u8>>;

const SYN_FLAG: u8 = 2;
/// The bit of the state `NEW`, in nftables and in iptables.
const NEW_STATE_BIT: u32 = 8;

impl Clients {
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

impl NewConnection {
    /// Returns the clients whose packets fulfil all conditions of a rule, and its verdict if it has one.
    /// `find_element` looks a key up in a set.
    pub(super) fn match_rule(
        &self,
        expressions: &[Expression],
        mut find_element: impl FnMut(&str, Vec<u8>) -> io::Result<Option<SetElement>>,
    ) -> (Clients, Option<Verdict>) {
        let (mut clients, mut verdict) = (Clients::All, None);
        let (mut operand, mut follows_load) = (Operand::new(), false);
        for expression in expressions {
            let known: Option<Vec<u8>> = operand.iter().copied().collect();
            let continues_key = std::mem::take(&mut follows_load);
            clients = clients.min(match expression {
                Expression::LoadPayload { .. }
                | Expression::LoadMeta { .. }
                | Expression::LoadConntrack { .. } => {
                    let Some(loaded) = self.load_operand(expression) else {
                        return (Clients::None, None);
                    };
                    // Consecutive loads make one key, with each field padded to whole registers.
                    operand = match continues_key {
                        true => [pad_to_registers(operand), pad_to_registers(loaded)].concat(),
                        false => loaded,
                    };
                    follows_load = true;
                    continue;
                }
                Expression::Bitwise { mask, xor } => {
                    for ((byte, mask), xor) in operand.iter_mut().zip(mask).zip(xor) {
                        *byte = byte
                            .or((*mask == 0).then_some(0))
                            .map(|byte| byte & mask ^ xor);
                    }
                    continue;
                }
                Expression::Compare { operator, value } => {
                    compare_operand(&operand, *operator, value)
                }
                Expression::Range {
                    is_inverted,
                    first,
                    last,
                } => known.map_or(Clients::Some, |known| {
                    Clients::from_bool((first..=last).contains(&&known) != *is_inverted)
                }),
                Expression::Lookup { is_inverted, set } => {
                    // A set that cannot be queried may hold the key.
                    let found = known.and_then(|key| Some(find_element(set, key).ok()?.is_some()));
                    found.map_or(Clients::Some, |found| {
                        Clients::from_bool(found != *is_inverted)
                    })
                }
                Expression::XtMatch {
                    name,
                    revision,
                    info,
                } => self
                    .match_xt(name, *revision, info)
                    .unwrap_or(Clients::None),
                Expression::VerdictMap { set } => {
                    verdict = known.and_then(|key| find_element(set, key).ok()??.verdict);
                    Clients::from_bool(verdict.is_some())
                }
                Expression::Verdict(own) => {
                    verdict = Some(own.clone());
                    Clients::All
                }
                Expression::Limit => Clients::Some,
                Expression::Counter { .. } | Expression::SideEffect => Clients::All,
                Expression::Unknown => Clients::None,
            });
            if clients == Clients::None {
                break;
            }
        }
        (clients, verdict)
    }

    /// Returns the value that an expression loads, or `None` if it is not understood.
    fn load_operand(&self, load: &Expression) -> Option<Operand> {
        const IPS_DST_NAT: u32 = 1 << 5;
        let known = |bytes: &[u8]| Some(bytes.iter().copied().map(Some).collect());
        let (is_ipv6, (index, name)) = (self.destination.is_ipv6(), &self.interface);
        match *load {
            Expression::LoadPayload { base, offset, len } => {
                let header = match base {
                    0 => vec![None; 14],
                    1 => self.build_network_header(),
                    2 => self.build_transport_header(),
                    _ => return None,
                };
                Some(header.get(offset..)?.get(..len)?.to_vec())
            }
            // The keys are NFT_META_PROTOCOL, MARK, IIF, OIF, IIFNAME, OIFNAME, NFPROTO and L4PROTO.
            Expression::LoadMeta { key: 1 } => known(if is_ipv6 { &[0x86, 0xdd] } else { &[8, 0] }),
            Expression::LoadMeta { key: 3 } | Expression::LoadConntrack { key: 3 } => {
                Some(vec![None; 4])
            }
            Expression::LoadMeta { key: 4 | 5 } => known(&index.to_ne_bytes()),
            Expression::LoadMeta { key: 6 | 7 } => {
                Some(name.bytes().chain([0; 16]).take(16).map(Some).collect())
            }
            Expression::LoadMeta { key: 15 } => known(if is_ipv6 { &[10] } else { &[2] }),
            Expression::LoadMeta { key: 16 } => known(&[self.protocol as u8]),
            // The keys are NFT_CT_STATE and NFT_CT_STATUS.
            Expression::LoadConntrack { key: 0 } => known(&NEW_STATE_BIT.to_ne_bytes()),
            Expression::LoadConntrack { key: 2 } => known(
                &(IPS_DST_NAT * u32::from(self.stage == FilterStage::AfterDnat)).to_ne_bytes(),
            ),
            _ => None,
        }
    }

    fn build_network_header(&self) -> Operand {
        let protocol = self.protocol as u8;
        let (start, destination) = match self.destination.ip() {
            IpAddr::V4(ip) => (
                vec![0x45, 0, 0, 60, 0, 0, 0x40, 0, 64, protocol, 0, 0],
                ip.octets().to_vec(),
            ),
            IpAddr::V6(ip) => (
                vec![0x60, 0, 0, 0, 0, 40, protocol, 64],
                ip.octets().to_vec(),
            ),
        };
        let source = vec![None; destination.len()];
        start
            .into_iter()
            .map(Some)
            .chain(source)
            .chain(destination.into_iter().map(Some))
            .collect()
    }

    /// Builds the header of a SYN. Its ports are also those of UDP and SCTP.
    fn build_transport_header(&self) -> Operand {
        let [high, low] = self.destination.port().to_be_bytes();
        // No client has a privileged port, for which firewalls have exceptions.
        let header = [
            0xc0, 0, high, low, 0, 0, 0, 1, 0, 0, 0, 0, 0xa0, SYN_FLAG, 0xff, 0xff,
        ];
        header.map(Some).to_vec()
    }

    /// Evaluates a match of iptables, whose structures are in linux/netfilter/xt_*.h.
    fn match_xt(&self, name: &str, revision: u32, info: &[u8]) -> Option<Clients> {
        let read_u16 =
            |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let (port, is_translated) = (
            self.destination.port(),
            self.stage == FilterStage::AfterDnat,
        );
        let match_ports = |inversions: u8| {
            let has_any_source = read_u16(2)? == u16::MAX && inversions & 1 == 0;
            let has_destination =
                (read_u16(4)?..=read_u16(6)?).contains(&port) == (inversions & 2 == 0);
            Some(has_any_source && has_destination)
        };
        Some(match (name, revision) {
            ("comment", _) => Clients::All,
            ("udp", _) => Clients::from_bool(match_ports(*info.get(8)?)?),
            ("tcp", _) => {
                let [option, mask, flags, inversions] = *info.get(8..)?.first_chunk()?;
                let has_flags = (SYN_FLAG & mask == flags) == (inversions & 4 == 0);
                Clients::from_bool(option == 0 && has_flags && match_ports(inversions)?)
            }
            ("multiport", 1) => {
                let [sides, count] = *info.first_chunk()?;
                let mut has_port = false;
                for index in 0..usize::from(count) {
                    let last_index = index + usize::from(*info.get(32 + index)?);
                    has_port |=
                        (read_u16(2 + 2 * index)?..=read_u16(2 + 2 * last_index)?).contains(&port);
                }
                Clients::from_bool(sides != 0 && has_port).invert_if(*info.get(47)? != 0)
            }
            ("conntrack", 2 | 3) => {
                const DNAT_STATE_BIT: u32 = 1 << 7;
                let (conditions, inversions, states) =
                    (read_u16(146)?, read_u16(148)?, read_u16(150)?);
                let has_state = u32::from(states)
                    & (NEW_STATE_BIT | (DNAT_STATE_BIT * u32::from(is_translated)))
                    != 0;
                // The lowest bit stands for the state, and bit 13 marks the alias `-m state`.
                let by_state =
                    Clients::from_bool(conditions & 1 == 0 || has_state == (inversions & 1 == 0));
                by_state.min(if conditions & !(1 | 1 << 13) == 0 {
                    Clients::All
                } else {
                    Clients::Some
                })
            }
            (
                "set" | "iprange" | "mac" | "geoip" | "mark" | "connmark" | "limit" | "hashlimit"
                | "connlimit" | "recent" | "time",
                _,
            ) => Clients::Some,
            _ => return None,
        })
    }
}

fn pad_to_registers(mut operand: Operand) -> Operand {
    operand.resize(operand.len().next_multiple_of(4), Some(0));
    operand
}

/// Evaluates `cmp`, whose operators are ==, !=, <, <=, > and >=.
fn compare_operand(operand: &[Option<u8>], operator: u32, value: &[u8]) -> Clients {
    let mut orders = operand
        .iter()
        .zip(value)
        .map(|(byte, value)| byte.map(|byte| byte.cmp(value)));
    let differs = orders.clone().flatten().any(Ordering::is_ne);
    let order = orders
        .find(|order| *order != Some(Ordering::Equal))
        .unwrap_or(Some(Ordering::Equal));
    match (operator, order) {
        (0 | 1, _) if differs => Clients::from_bool(operator == 1),
        (_, None) => Clients::Some,
        (0, Some(order)) => Clients::from_bool(order.is_eq()),
        (1, Some(order)) => Clients::from_bool(order.is_ne()),
        (2, Some(order)) => Clients::from_bool(order.is_lt()),
        (3, Some(order)) => Clients::from_bool(order.is_le()),
        (4, Some(order)) => Clients::from_bool(order.is_gt()),
        (_, Some(order)) => Clients::from_bool(order.is_ge()),
    }
}

//! Finds the nftables rule that drops a packet, either by its counter or because no other rule
//! could have dropped it. This also covers rules written by iptables-nft.

use std::{collections::BTreeMap, io, thread::sleep, time::Duration};

use rtnetlink::{
    packet_core::{ErrorBuffer, NetlinkBuffer, NlasIterator},
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

/// The time allowed for a packet to traverse all chains.
const TRAVERSAL_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of candidate rules to report. With more candidates, none is reported.
const MAX_REPORTED_RULES: usize = 3;

/// The packet count of each rule or chain policy that drops packets, keyed by its description. The
/// count is `None` if it has no counter.
type DropCounters = BTreeMap<String, Option<u64>>;

// From linux/netfilter/nf_tables.h.
const NFTABLES_SUBSYSTEM: u16 = 10 << 8;
const GET_CHAINS: u16 = NFTABLES_SUBSYSTEM | 4;
const GET_RULES: u16 = NFTABLES_SUBSYSTEM | 7;
const NFTA_CHAIN_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_COUNTERS: u16 = 8;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
/// The nftables families that can drop IP packets: NFPROTO_INET, NFPROTO_IPV4 and NFPROTO_IPV6.
const FAMILIES: [(u8, &str); 3] = [(1, "inet"), (2, "ip"), (10, "ip6")];
/// The length of `nlmsghdr`.
const NLMSGHDR_LEN: usize = 16;
/// The length of `nfgenmsg`, which follows the netlink header.
const NFGENMSG_LEN: usize = 4;

/// Calls `send` and returns a description of the rule that dropped the packet, or `None` if no rule
/// can be identified.
pub(super) fn find_dropping_rule(
    is_ipv6: bool,
    send: impl FnOnce() -> io::Result<()>,
) -> io::Result<Option<String>> {
    let before = read_drop_counters(is_ipv6)?;
    send()?;
    sleep(TRAVERSAL_DELAY);
    let after = read_drop_counters(is_ipv6)?;
    let incremented = after
        .iter()
        .filter(|(name, count)| before.get(*name) != Some(*count));
    let mut candidates: Vec<&str> = incremented.map(|(name, _)| name.as_str()).collect();
    if candidates.is_empty() {
        let without_counter = after.iter().filter(|(_, count)| count.is_none());
        candidates = without_counter.map(|(name, _)| name.as_str()).collect();
    }
    Ok((1..=MAX_REPORTED_RULES)
        .contains(&candidates.len())
        .then(|| candidates.join(" or ")))
}

fn read_drop_counters(is_ipv6: bool) -> io::Result<DropCounters> {
    let mut counters = DropCounters::new();
    let other_family = if is_ipv6 { "ip" } else { "ip6" };
    dump_nftables(GET_CHAINS, |family, attributes| {
        let Some(chain) = Chain::parse(attributes).filter(|_| family != other_family) else {
            return;
        };
        if chain.has_drop_policy {
            let name = format!(
                "the policy of chain `{family} {} {}`",
                chain.table, chain.name
            );
            counters.insert(name, chain.packet_count);
        }
    })?;
    dump_nftables(GET_RULES, |family, attributes| {
        let Some(rule) = Rule::parse(attributes).filter(|_| family != other_family) else {
            return;
        };
        if rule.drops_packets {
            let (handle, table, chain) = (rule.handle, rule.table, rule.chain);
            let name = format!("the rule with handle {handle} in chain `{family} {table} {chain}`");
            counters.insert(name, rule.packet_count);
        }
    })?;
    Ok(counters)
}

struct Chain {
    table: String,
    name: String,
    has_drop_policy: bool,
    packet_count: Option<u64>,
}

impl Chain {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let attributes = Attributes(bytes);
        let policy = attributes.get(NFTA_CHAIN_POLICY).and_then(parse_be_number);
        Some(Self {
            table: parse_string(attributes.get(NFTA_CHAIN_TABLE)?),
            name: parse_string(attributes.get(NFTA_CHAIN_NAME)?),
            // Only base chains have a policy. 0 is NF_DROP.
            has_drop_policy: policy == Some(0),
            packet_count: attributes.get(NFTA_CHAIN_COUNTERS).and_then(|counters| {
                parse_be_number(Attributes(counters).get(NFTA_COUNTER_PACKETS)?)
            }),
        })
    }
}

struct Rule {
    table: String,
    chain: String,
    handle: u64,
    drops_packets: bool,
    packet_count: Option<u64>,
}

impl Rule {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let attributes = Attributes(bytes);
        let mut rule = Self {
            table: parse_string(attributes.get(NFTA_RULE_TABLE)?),
            chain: parse_string(attributes.get(NFTA_RULE_CHAIN)?),
            handle: parse_be_number(attributes.get(NFTA_RULE_HANDLE)?)?,
            drops_packets: false,
            packet_count: None,
        };
        for (_, expression) in Attributes(attributes.get(NFTA_RULE_EXPRESSIONS)?).iter() {
            let expression = Attributes(expression);
            let Some(name) = expression.get(NFTA_EXPR_NAME).map(parse_string) else {
                continue;
            };
            let data = Attributes(expression.get(NFTA_EXPR_DATA).unwrap_or_default());
            match name.as_str() {
                "counter" => {
                    rule.packet_count = data.get(NFTA_COUNTER_PACKETS).and_then(parse_be_number);
                }
                "immediate" => rule.drops_packets |= is_drop_verdict(data),
                "reject" => rule.drops_packets = true,
                _ => {}
            }
        }
        Some(rule)
    }
}

/// Whether an `immediate` expression holds the verdict `drop`.
fn is_drop_verdict(data: Attributes<'_>) -> bool {
    let verdict = || {
        parse_be_number(
            Attributes(Attributes(data.get(NFTA_IMMEDIATE_DATA)?).get(NFTA_DATA_VERDICT)?)
                .get(NFTA_VERDICT_CODE)?,
        )
    };
    verdict() == Some(0)
}

/// A buffer of netlink attributes that can be looked up by type.
#[derive(Clone, Copy)]
struct Attributes<'a>(&'a [u8]);

impl<'a> Attributes<'a> {
    fn iter(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let attributes = NlasIterator::new(self.0).filter_map(Result::ok);
        attributes.map(|attribute| {
            let (kind, length) = (attribute.kind(), attribute.value_length());
            (kind, &attribute.into_inner()[4..4 + length])
        })
    }

    fn get(self, kind: u16) -> Option<&'a [u8]> {
        self.iter()
            .find(|attribute| attribute.0 == kind)
            .map(|attribute| attribute.1)
    }
}

/// Parses a 32-bit or 64-bit number in network byte order.
fn parse_be_number(bytes: &[u8]) -> Option<u64> {
    match bytes.len() {
        4 | 8 => Some(
            bytes
                .iter()
                .fold(0, |sum, &byte| sum << 8 | u64::from(byte)),
        ),
        _ => None,
    }
}

fn parse_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim_end_matches('\0')
        .to_owned()
}

/// Sends an nftables dump request of type `kind`, and calls `visit` with the family name and
/// attributes of each object.
fn dump_nftables(kind: u16, mut visit: impl FnMut(&str, &[u8])) -> io::Result<()> {
    const DONE: u16 = 3;
    const ERROR: u16 = 2;
    /// The netlink flags `NLM_F_REQUEST | NLM_F_DUMP`.
    const DUMP_FLAGS: u16 = 0x301;
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut request = [0; NLMSGHDR_LEN + NFGENMSG_LEN];
    request[..4].copy_from_slice(&((NLMSGHDR_LEN + NFGENMSG_LEN) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&kind.to_ne_bytes());
    request[6..8].copy_from_slice(&DUMP_FLAGS.to_ne_bytes());
    socket.send(&request, 0)?;
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            let payload = message.payload();
            match message.message_type() {
                DONE => return Ok(()),
                ERROR => {
                    let error = ErrorBuffer::new_checked(payload).map_err(io::Error::other)?;
                    let code = error.code().map_or(0, |code| code.get());
                    return Err(io::Error::from_raw_os_error(-code));
                }
                _ => {}
            }
            let family = payload.first().copied().unwrap_or_default();
            let family = FAMILIES.iter().find(|known| known.0 == family);
            if let (Some((_, family)), Some(attributes)) = (family, payload.get(NFGENMSG_LEN..)) {
                visit(family, attributes);
            }
            let length = (message.length() as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}

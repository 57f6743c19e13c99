//! Finds the nftables rule that drops a packet, either by its counter or because no other rule
//! could have dropped it. This also covers rules written by iptables-nft.

use std::{collections::BTreeMap, fmt, io, thread::sleep, time::Duration};

use rtnetlink::{
    packet_core::{ErrorBuffer, NetlinkBuffer, NlasIterator},
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

/// The time allowed for a packet to traverse all chains.
const TRAVERSAL_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of candidate rules to report. With more candidates, none is reported.
const MAX_REPORTED_RULES: usize = 3;

/// The packet count of each rule or chain policy that drops packets. The count is `None` if it has no
/// counter.
type DropCounters = BTreeMap<DroppingRule, Option<u64>>;

/// A rule of nftables that drops packets, or the policy of a chain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppingRule {
    family: String,
    table: String,
    chain: String,
    /// `None` for the chain's policy.
    handle: Option<u64>,
}

impl DroppingRule {
    /// Returns the command that accepts the TCP packets to `backend`, or from it if they are `replies`,
    /// before this rule sees them. Returns `None` if a shell would not take the names as they are.
    pub fn suggest_accept_command(
        &self,
        backend: std::net::SocketAddr,
        replies: bool,
    ) -> Option<String> {
        let Self {
            family,
            table,
            chain,
            ..
        } = self;
        let is_plain = |name: &str| {
            name.chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
        };
        let (ip, port, side) = (
            backend.ip(),
            backend.port(),
            if replies { 's' } else { 'd' },
        );
        let (header, program) = if ip.is_ipv6() {
            ("ip6", "ip6tables")
        } else {
            ("ip", "iptables")
        };
        // iptables may refuse to list a table of its own once nft has added a rule to it.
        let is_of_iptables = family != "inet"
            && ["filter", "mangle", "raw"].contains(&table.as_str())
            && chain.contains(char::is_uppercase);
        (is_plain(table) && is_plain(chain)).then(|| match is_of_iptables {
            true => format!("{program} -t {table} -I {chain} -{side} {ip} -p tcp --{side}port {port} -j ACCEPT"),
            false => format!("nft insert rule {family} {table} {chain} {header} {side}addr {ip} tcp {side}port {port} accept"),
        })
    }
}

impl fmt::Display for DroppingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.handle {
            Some(handle) => write!(f, "the rule with handle {handle} in")?,
            None => f.write_str("the policy of")?,
        }
        write!(f, " chain `{} {} {}`", self.family, self.table, self.chain)
    }
}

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
    let mut counters = DropCounters::new();
    let other_family = if is_ipv6 { "ip" } else { "ip6" };
    dump_nftables(GET_CHAINS, |family, attributes| {
        let Some(chain) = Chain::parse(attributes).filter(|_| family != other_family) else {
            return;
        };
        if chain.has_drop_policy {
            let policy = DroppingRule {
                family: family.to_owned(),
                table: chain.table,
                chain: chain.name,
                handle: None,
            };
            counters.insert(policy, chain.packet_count);
        }
    })?;
    dump_nftables(GET_RULES, |family, attributes| {
        let Some(rule) = Rule::parse(attributes).filter(|_| family != other_family) else {
            return;
        };
        if rule.drops_packets {
            let dropping = DroppingRule {
                family: family.to_owned(),
                table: rule.table,
                chain: rule.chain,
                handle: Some(rule.handle),
            };
            counters.insert(dropping, rule.packet_count);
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

//! Which rule of the host's firewall drops a packet, as far as nftables tell: by their counters, or
//! because there is one alone that could. (iptables-nft writes such rules, too.)

use std::{collections::BTreeMap, io, thread::sleep, time::Duration};

use rtnetlink::{
    packet_core::{ErrorBuffer, NetlinkBuffer, NlasIterator},
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

/// Until a packet has been through all chains.
const UNDER_WAY: Duration = Duration::from_millis(50);
/// So many rules are named at most where it may be any of them.
const NAMED: usize = 3;

/// What drops packets, in words, with how many it has; none where it does not count.
type Droppers = BTreeMap<String, Option<u64>>;

// As in linux/netfilter/nf_tables.h.
const SUBSYSTEM: u16 = 10 << 8;
const GET_CHAINS: u16 = SUBSYSTEM | 4;
const GET_RULES: u16 = SUBSYSTEM | 7;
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
/// NFPROTO_INET and the two that it stands for.
const FAMILIES: [(u8, &str); 3] = [(1, "inet"), (2, "ip"), (10, "ip6")];
/// `nlmsghdr` and `nfgenmsg`.
const HEADER: usize = 16;
/// See [`HEADER`].
const FAMILY: usize = 4;

/// What drops the packet that `send` sends; none where nothing is known that would.
pub(super) fn culprit(
    v6: bool,
    send: impl FnOnce() -> io::Result<()>,
) -> io::Result<Option<String>> {
    let before = droppers(v6)?;
    send()?;
    sleep(UNDER_WAY);
    let after = droppers(v6)?;
    let counted = after
        .iter()
        .filter(|(name, count)| before.get(*name) != Some(*count));
    let mut found: Vec<&str> = counted.map(|(name, _)| name.as_str()).collect();
    if found.is_empty() {
        let silent = after.iter().filter(|(_, count)| count.is_none());
        found = silent.map(|(name, _)| name.as_str()).collect();
    }
    Ok((1..=NAMED)
        .contains(&found.len())
        .then(|| found.join(" or ")))
}

fn droppers(v6: bool) -> io::Result<Droppers> {
    let mut found = Droppers::new();
    let other = if v6 { "ip" } else { "ip6" };
    ask(GET_CHAINS, |family, attributes| {
        let Some(chain) = Chain::read(attributes).filter(|_| family != other) else {
            return;
        };
        if chain.drops {
            let name = format!(
                "the policy of chain `{family} {} {}`",
                chain.table, chain.name
            );
            found.insert(name, chain.packets);
        }
    })?;
    ask(GET_RULES, |family, attributes| {
        let Some(rule) = Rule::read(attributes).filter(|_| family != other) else {
            return;
        };
        if rule.drops {
            let (handle, table, chain) = (rule.handle, rule.table, rule.chain);
            let name = format!("the rule with handle {handle} in chain `{family} {table} {chain}`");
            found.insert(name, rule.packets);
        }
    })?;
    Ok(found)
}

struct Chain {
    table: String,
    name: String,
    drops: bool,
    packets: Option<u64>,
}

impl Chain {
    fn read(bytes: &[u8]) -> Option<Self> {
        let attributes = Attributes(bytes);
        let policy = attributes.get(NFTA_CHAIN_POLICY).and_then(number);
        Some(Self {
            table: text(attributes.get(NFTA_CHAIN_TABLE)?),
            name: text(attributes.get(NFTA_CHAIN_NAME)?),
            // Of a base chain alone there is any; 0 is NF_DROP.
            drops: policy == Some(0),
            packets: attributes
                .get(NFTA_CHAIN_COUNTERS)
                .and_then(|it| number(Attributes(it).get(NFTA_COUNTER_PACKETS)?)),
        })
    }
}

struct Rule {
    table: String,
    chain: String,
    handle: u64,
    drops: bool,
    packets: Option<u64>,
}

impl Rule {
    fn read(bytes: &[u8]) -> Option<Self> {
        let attributes = Attributes(bytes);
        let mut rule = Self {
            table: text(attributes.get(NFTA_RULE_TABLE)?),
            chain: text(attributes.get(NFTA_RULE_CHAIN)?),
            handle: number(attributes.get(NFTA_RULE_HANDLE)?)?,
            drops: false,
            packets: None,
        };
        for (_, expression) in Attributes(attributes.get(NFTA_RULE_EXPRESSIONS)?).all() {
            let expression = Attributes(expression);
            let Some(name) = expression.get(NFTA_EXPR_NAME).map(text) else {
                continue;
            };
            let data = Attributes(expression.get(NFTA_EXPR_DATA).unwrap_or_default());
            match name.as_str() {
                "counter" => rule.packets = data.get(NFTA_COUNTER_PACKETS).and_then(number),
                "immediate" => rule.drops |= is_drop(data),
                "reject" => rule.drops = true,
                _ => {}
            }
        }
        Some(rule)
    }
}

/// Whether an immediate value is the verdict `drop`.
fn is_drop(data: Attributes<'_>) -> bool {
    let verdict = || {
        number(
            Attributes(Attributes(data.get(NFTA_IMMEDIATE_DATA)?).get(NFTA_DATA_VERDICT)?)
                .get(NFTA_VERDICT_CODE)?,
        )
    };
    verdict() == Some(0)
}

/// Attributes of netlink, by their numbers.
#[derive(Clone, Copy)]
struct Attributes<'a>(&'a [u8]);

impl<'a> Attributes<'a> {
    fn all(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let all = NlasIterator::new(self.0).filter_map(Result::ok);
        all.map(|it| {
            let (kind, length) = (it.kind(), it.value_length());
            (kind, &it.into_inner()[4..4 + length])
        })
    }

    fn get(self, kind: u16) -> Option<&'a [u8]> {
        self.all().find(|it| it.0 == kind).map(|it| it.1)
    }
}

/// A number of 32 or 64 bits, in the order of the network.
fn number(bytes: &[u8]) -> Option<u64> {
    match bytes.len() {
        4 | 8 => Some(
            bytes
                .iter()
                .fold(0, |sum, &byte| sum << 8 | u64::from(byte)),
        ),
        _ => None,
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim_end_matches('\0')
        .to_owned()
}

/// Lists what there is of a kind: by its family, the attributes of each.
fn ask(kind: u16, mut each: impl FnMut(&str, &[u8])) -> io::Result<()> {
    const DONE: u16 = 3;
    const ERROR: u16 = 2;
    /// NLM_F_REQUEST | NLM_F_DUMP.
    const LIST: u16 = 0x301;
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut request = [0; HEADER + FAMILY];
    request[..4].copy_from_slice(&((HEADER + FAMILY) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&kind.to_ne_bytes());
    request[6..8].copy_from_slice(&LIST.to_ne_bytes());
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
            let family = FAMILIES.iter().find(|it| it.0 == family);
            if let (Some((_, family)), Some(attributes)) = (family, payload.get(FAMILY..)) {
                each(family, attributes);
            }
            let length = (message.length() as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}

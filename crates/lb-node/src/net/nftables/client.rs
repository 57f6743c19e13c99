//! Reads the kernel's nftables over netlink.

use std::io;

use rtnetlink::{
    packet_core::{
        ErrorBuffer, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR,
        NetlinkBuffer,
    },
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

use super::{
    attributes::Attributes,
    names::{ChainName, TableFamily},
    ruleset::{BaseChain, Rule, Verdict, parse_verdict},
};
use crate::net::conntrack::encode_attribute;

// From linux/netfilter/nf_tables.h. The high byte of a message type is `NFNL_SUBSYS_NFTABLES`.
const NFT_MSG_GETCHAIN: u16 = 10 << 8 | 4;
const NFT_MSG_GETRULE: u16 = 10 << 8 | 7;
const NFT_MSG_GETSETELEM: u16 = 10 << 8 | 13;
const NFT_MSG_GETGEN: u16 = 10 << 8 | 16;
const NLMSGHDR_LEN: usize = 16;
/// The length of `nfgenmsg`, which follows the netlink header and starts with the family.
const NFGENMSG_LEN: usize = 4;

/// Returns a number that changes with every change of a table, a rule or a set.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn read_generation() -> io::Result<u32> {
    const NFTA_GEN_ID: u16 = 1;
    let ids = send_request((NFT_MSG_GETGEN, NLM_F_ACK), None, &[], |_, attributes| {
        attributes.get_u32(NFTA_GEN_ID)
    })?;
    ids.first()
        .copied()
        .ok_or(io::ErrorKind::InvalidData.into())
}

/// Returns whether `chain` of `table` has a rule, in any family.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn has_rules(table: &str, chain: &str) -> io::Result<bool> {
    let names = encode_names(table, chain);
    // The chain may have many thousands of rules, so only the first datagram is read.
    let (datagram, _) =
        open_request((NFT_MSG_GETRULE, NLM_F_DUMP), None, &names)?.recv_from_full()?;
    let first = NetlinkBuffer::new_checked(&datagram).map_err(io::Error::other)?;
    Ok(![NLMSG_DONE, NLMSG_ERROR].contains(&first.message_type()))
}

pub(crate) fn list_base_chains() -> io::Result<Vec<BaseChain>> {
    send_request(
        (NFT_MSG_GETCHAIN, NLM_F_DUMP),
        None,
        &[],
        |family, attributes| BaseChain::parse(family?, attributes),
    )
}

/// Returns the rules of `chain` in their order, or those of all chains.
pub(crate) fn list_rules(chain: Option<&ChainName>) -> io::Result<Vec<Rule>> {
    let names = chain.map_or_else(Vec::new, |chain| encode_names(&chain.table, &chain.name));
    let family = chain.map(|chain| chain.family);
    send_request(
        (NFT_MSG_GETRULE, NLM_F_DUMP),
        family,
        &names,
        |family, attributes| Rule::parse(family?, attributes),
    )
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
    const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
    let nest = |kind: u16, inner: Vec<u8>| encode_attribute(kind | NLA_F_NESTED, &inner);
    // NFTA_LIST_ELEM, NFTA_SET_ELEM_KEY and NFTA_DATA_VALUE are 1. NFTA_SET_ELEM_DATA and NFTA_DATA_VERDICT are 2.
    let element = nest(1, nest(1, encode_attribute(1, key)));
    let attributes = [
        encode_names(&chain.table, set),
        nest(NFTA_SET_ELEM_LIST_ELEMENTS, element),
    ]
    .concat();
    let parse = |_, answer: Attributes<'_>| {
        let element = answer.get_nested(NFTA_SET_ELEM_LIST_ELEMENTS).get_nested(1);
        Some(SetElement {
            verdict: parse_verdict(element.get_nested(2).get_nested(2)),
        })
    };
    match send_request(
        (NFT_MSG_GETSETELEM, NLM_F_ACK),
        Some(chain.family),
        &attributes,
        parse,
    ) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => Ok(found?.pop()),
    }
}

/// Encodes the name of a table and that of its chain or set, which are attributes 1 and 2 of all requests.
fn encode_names(table: &str, object: &str) -> Vec<u8> {
    let encode_name = |kind, name: &str| encode_attribute(kind, &[name.as_bytes(), &[0]].concat());
    [encode_name(1, table), encode_name(2, object)].concat()
}

/// Sends a request about one family or all, and returns the socket that gets the answer.
fn open_request(
    (kind, flags): (u16, u16),
    family: Option<TableFamily>,
    attributes: &[u8],
) -> io::Result<Socket> {
    let mut request = vec![0; NLMSGHDR_LEN + NFGENMSG_LEN];
    request[NLMSGHDR_LEN] = family.map_or(0, |family| family as u8);
    request.extend(attributes);
    let length = request.len() as u32;
    let mut header = NetlinkBuffer::new(&mut request[..]);
    header.set_length(length);
    header.set_message_type(kind);
    header.set_flags(NLM_F_REQUEST | flags);
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request, 0)?;
    Ok(socket)
}

/// Sends a request that asks for a dump or an acknowledgement, and collects the answers that `parse` accepts.
fn send_request<T>(
    kind_and_flags: (u16, u16),
    family: Option<TableFamily>,
    attributes: &[u8],
    parse: impl Fn(Option<TableFamily>, Attributes<'_>) -> Option<T>,
) -> io::Result<Vec<T>> {
    let (socket, mut answers) = (
        open_request(kind_and_flags, family, attributes)?,
        Vec::new(),
    );
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            let payload = message.payload();
            match message.message_type() {
                NLMSG_DONE => return Ok(answers),
                NLMSG_ERROR => {
                    let code = ErrorBuffer::new_checked(payload)
                        .map_err(io::Error::other)?
                        .code();
                    return code.map_or(Ok(answers), |code| {
                        Err(io::Error::from_raw_os_error(-code.get()))
                    });
                }
                _ => {
                    let family = payload.first().copied().and_then(TableFamily::from_number);
                    answers.extend(parse(
                        family,
                        Attributes(payload.get(NFGENMSG_LEN..).unwrap_or_default()),
                    ));
                }
            }
            let length = (message.length() as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
        }
    }
}

//! Finds out whether a chain of nftables has rules. That includes the chains of iptables-nft.

use std::io;

use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer},
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

use super::conntrack::encode_attribute;

// From linux/netfilter/nf_tables.h. The high byte of a message type is `NFNL_SUBSYS_NFTABLES`.
const NFT_MSG_NEWRULE: u16 = 10 << 8 | 6;
const NFT_MSG_GETRULE: u16 = 10 << 8 | 7;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;

/// Returns whether `chain` of `table` has a rule, in any family. A kernel without nftables has none.
///
/// # Errors
///
/// Fails if netlink cannot be used.
pub fn has_nftables_rules(table: &str, chain: &str) -> io::Result<bool> {
    let encode_name = |kind, name: &str| encode_attribute(kind, &[name.as_bytes(), &[0]].concat());
    // The netlink header is followed by an nfgenmsg of zeros, which asks for all families.
    let mut request = vec![0; 16 + 4];
    request.extend(encode_name(NFTA_RULE_TABLE, table));
    request.extend(encode_name(NFTA_RULE_CHAIN, chain));
    let length = request.len() as u32;
    let mut header = NetlinkBuffer::new(&mut request[..]);
    header.set_length(length);
    header.set_message_type(NFT_MSG_GETRULE);
    header.set_flags(NLM_F_REQUEST | NLM_F_DUMP);
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request, 0)?;
    let (datagram, _) = socket.recv_from_full()?;
    let first = NetlinkBuffer::new_checked(&datagram).map_err(io::Error::other)?;
    Ok(first.message_type() == NFT_MSG_NEWRULE)
}

//! The netlink client for conntrack and nftables.
//!
//! `netlink-packet-netfilter` encodes the requests. Answers are read in place: its decoder allocates
//! for every nested attribute, and a busy node has hundreds of thousands of conntrack entries.

use std::{io, ops::ControlFlow};

use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use rtnetlink::{
    packet_core::{Emitable, NLM_F_REQUEST, NlasIterator},
    sys::{Socket, protocols::NETLINK_NETFILTER},
};

use super::blocking_request::for_each_answer;

/// Sends `request` about one `family`, or about all for `Unspec`, and calls `visit` with the family and
/// the attributes of each answer until it breaks. `flags` must ask for a dump or an acknowledgement.
pub(super) fn send_netfilter_request(
    request: impl Into<NetfilterMessageInner>,
    flags: u16,
    family: NetfilterProtoFamily,
    mut visit: impl FnMut(NetfilterProtoFamily, Attributes<'_>) -> ControlFlow<()>,
) -> io::Result<()> {
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), request);
    let flags = NLM_F_REQUEST | flags;
    for_each_answer(&Socket::new(NETLINK_NETFILTER)?, flags, message, |answer| {
        let payload = answer.payload();
        let header = NetfilterHeader::parse(payload).map_err(io::Error::other)?;
        let attributes = payload.get(header.buffer_len()..).unwrap_or_default();
        Ok(visit(header.family, Attributes(attributes)))
    })
}

/// A buffer of netlink attributes that can be looked up by type.
#[derive(Clone, Copy, Default)]
pub(super) struct Attributes<'a>(pub(super) &'a [u8]);

impl<'a> Attributes<'a> {
    pub(super) fn iter(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let attributes = NlasIterator::new(self.0).map_while(Result::ok);
        attributes.map(|attribute| {
            let (kind, length) = (attribute.kind(), attribute.value_length());
            (kind, &attribute.into_inner()[4..4 + length])
        })
    }

    pub(super) fn get_bytes(self, kind: u16) -> Option<&'a [u8]> {
        self.iter()
            .find(|attribute| attribute.0 == kind)
            .map(|attribute| attribute.1)
    }

    /// Returns the attributes within an attribute, or none if that is missing.
    pub(super) fn get_nested(self, kind: u16) -> Self {
        Self(self.get_bytes(kind).unwrap_or_default())
    }

    pub(super) fn get_u32(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(self.get_bytes(kind)?.try_into().ok()?))
    }

    pub(super) fn get_u64(self, kind: u16) -> Option<u64> {
        Some(u64::from_be_bytes(self.get_bytes(kind)?.try_into().ok()?))
    }

    pub(super) fn get_string(self, kind: u16) -> Option<String> {
        self.get_bytes(kind).map(parse_string)
    }
}

pub(super) fn parse_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim_end_matches('\0')
        .to_owned()
}

//! Lists the filters of a `clsact` qdisc.

use std::{convert::Infallible, io};

use rtnetlink::{
    packet_core::{
        NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkPayload,
        NetlinkSerializable,
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::blocking_request::send_blocking_request;

const RTM_GETTFILTER: u16 = 46;
/// The parent of the ingress filters: `TC_H_MAKE(TC_H_CLSACT, TC_H_MIN_INGRESS)`.
const INGRESS_PARENT: u32 = 0xffff_fff2;
/// The parent of the egress filters: `TC_H_MAKE(TC_H_CLSACT, TC_H_MIN_EGRESS)`.
const EGRESS_PARENT: u32 = 0xffff_fff3;

/// The identity of a TC filter among those of one interface and direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcFilter {
    /// The priority. Filters with a lower number run first.
    pub priority: u16,
    /// The handle, which distinguishes the filters of one priority.
    pub handle: u32,
}

/// Returns the ingress or egress filters of an interface, in the order in which they run. The list is
/// empty if the interface or its qdisc does not exist.
pub fn list_tc_filters(ifindex: u32, is_ingress: bool) -> io::Result<Vec<TcFilter>> {
    let parent = match is_ingress {
        true => INGRESS_PARENT,
        false => EGRESS_PARENT,
    };
    let request = TcHeader([0, ifindex, 0, parent, 0]);
    let answers = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_DUMP, request)?;
    let filters = answers
        .into_iter()
        .map(|TcHeader([_, _, handle, _, info])| TcFilter {
            priority: (info >> 16) as u16,
            handle,
        });
    // The kernel reports each priority once more, without a handle.
    Ok(filters.filter(|filter| filter.handle != 0).collect())
}

/// A `struct tcmsg`: family, interface index, handle, parent, and priority with protocol. The
/// attributes stay unparsed, so that no unknown kind of filter can make the dump fail.
struct TcHeader([u32; 5]);

impl NetlinkSerializable for TcHeader {
    fn message_type(&self) -> u16 {
        RTM_GETTFILTER
    }

    fn buffer_len(&self) -> usize {
        size_of::<Self>()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        for (bytes, word) in buffer.as_chunks_mut().0.iter_mut().zip(self.0) {
            *bytes = word.to_ne_bytes();
        }
    }
}

impl NetlinkDeserializable for TcHeader {
    type Error = Infallible;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        let mut words = [0; 5];
        for (word, bytes) in words.iter_mut().zip(payload.as_chunks().0) {
            *word = u32::from_ne_bytes(*bytes);
        }
        Ok(Self(words))
    }
}

impl From<TcHeader> for NetlinkPayload<TcHeader> {
    fn from(header: TcHeader) -> Self {
        Self::InnerMessage(header)
    }
}

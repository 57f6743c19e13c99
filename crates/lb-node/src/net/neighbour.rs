//! Neighbours whose link addresses the kernel keeps.

use std::net::IpAddr;

use rtnetlink::{
    NeighbourAddRequest,
    packet_route::neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags, NeighbourMessage,
        NeighbourState,
    },
};

/// Whether a neighbour's link address is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// It is, or was a moment ago.
    Yes,
    /// It is being asked for.
    Asked,
    /// It does not answer.
    Silent,
}

/// An entry of the kernel's.
pub(super) struct Entry {
    /// The interface's index, and the address.
    pub(super) key: (u32, IpAddr),
    pub(super) known: Known,
    /// It is being asked whether it is still there.
    pub(super) probed: bool,
    /// It stays as it is: by hand, or since the kernel was asked to keep it so.
    pub(super) kept: bool,
    /// Its link address.
    pub(super) link: Option<[u8; 6]>,
    /// The kernel would ask whether that is right if it sent there itself.
    pub(super) stale: bool,
}

/// Reads an entry.
pub(super) fn entry(message: &NeighbourMessage) -> Option<Entry> {
    let header = &message.header;
    let known = match header.state {
        NeighbourState::Failed => Known::Silent,
        NeighbourState::None | NeighbourState::Incomplete => Known::Asked,
        _ => Known::Yes,
    };
    let by_hand = [NeighbourState::Permanent, NeighbourState::Noarp].contains(&header.state);
    let (mut managed, mut ip, mut link) = (false, None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::ExtFlags(flags) => {
                managed = flags.contains(NeighbourExtFlags::Managed);
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet(it)) => ip = Some((*it).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(it)) => ip = Some((*it).into()),
            NeighbourAttribute::LinkLayerAddress(it) => link = it.as_slice().try_into().ok(),
            _ => {}
        }
    }
    Some(Entry {
        key: (header.ifindex, ip?),
        known,
        probed: header.state == NeighbourState::Probe,
        kept: managed || by_hand,
        link,
        stale: header.state == NeighbourState::Stale,
    })
}

/// Makes a request for a neighbour one to ask it, now, whether it is still there: it is given
/// up within three seconds where it is not. The kernel does not keep it from then on.
pub(super) fn doubted(mut request: NeighbourAddRequest) -> NeighbourAddRequest {
    request.message_mut().header.state = NeighbourState::Probe;
    request
}

/// Makes a request for a neighbour one to take note that somebody sends there: the kernel asks for
/// its link address where it has not been heard of for a while, as if it sent something itself.
pub(super) fn used(mut request: NeighbourAddRequest) -> NeighbourAddRequest {
    let message = request.message_mut();
    message.header.state = NeighbourState::None;
    message.header.flags = NeighbourFlags::Use;
    request
}

/// Makes a request for a neighbour one to resolve it now and for good.
pub(super) fn managed(request: NeighbourAddRequest) -> NeighbourAddRequest {
    let mut request = used(request);
    let flags = NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed);
    request.message_mut().attributes.push(flags);
    request
}

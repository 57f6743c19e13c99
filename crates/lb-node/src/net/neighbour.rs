//! Parses entries of the kernel's neighbour table, and builds requests to update them.

use std::net::IpAddr;

use rtnetlink::{
    NeighbourAddRequest,
    packet_route::neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags, NeighbourMessage,
        NeighbourState,
    },
};

/// The state of address resolution for a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighbourResolution {
    /// The MAC address is known, although it may be stale.
    Resolved,
    /// Address resolution is in progress.
    Pending,
    /// The neighbour did not answer.
    Failed,
}

/// An entry of the kernel's neighbour table.
pub(super) struct NeighbourEntry {
    /// The interface index and the neighbour's IP address.
    pub(super) ifindex_and_ip: (u32, IpAddr),
    pub(super) resolution: NeighbourResolution,
    /// Whether the entry never expires, because it is static or managed by the kernel.
    pub(super) is_managed_or_static: bool,
    /// The neighbour's MAC address, if it is resolved.
    pub(super) mac: Option<[u8; 6]>,
    /// Whether the entry is `NUD_STALE`: the kernel would revalidate it when it next sends to the
    /// neighbour.
    pub(super) is_stale: bool,
}

/// Parses a neighbour message. Returns `None` if it has no IP address.
pub(super) fn parse_entry(message: &NeighbourMessage) -> Option<NeighbourEntry> {
    let header = &message.header;
    let known = match header.state {
        NeighbourState::Failed => NeighbourResolution::Failed,
        NeighbourState::None | NeighbourState::Incomplete => NeighbourResolution::Pending,
        _ => NeighbourResolution::Resolved,
    };
    let is_static = [NeighbourState::Permanent, NeighbourState::Noarp].contains(&header.state);
    let (mut managed, mut ip, mut link) = (false, None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::ExtFlags(flags) => {
                managed = flags.contains(NeighbourExtFlags::Managed);
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet(addr)) => {
                ip = Some((*addr).into());
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(addr)) => {
                ip = Some((*addr).into());
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => link = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }
    Some(NeighbourEntry {
        ifindex_and_ip: (header.ifindex, ip?),
        resolution: known,
        is_managed_or_static: managed || is_static,
        mac: link,
        is_stale: header.state == NeighbourState::Stale,
    })
}

/// Sets `NTF_USE` on a neighbour request. The kernel then acts as if it had sent a packet to the
/// neighbour, and revalidates a stale entry.
pub(super) fn with_ntf_use_flag(mut request: NeighbourAddRequest) -> NeighbourAddRequest {
    let message = request.message_mut();
    message.header.state = NeighbourState::None;
    message.header.flags = NeighbourFlags::Use;
    request
}

/// Sets `NTF_EXT_MANAGED` on a neighbour request, so that the kernel resolves the neighbour now and
/// keeps it resolved.
pub(super) fn with_managed_flag(request: NeighbourAddRequest) -> NeighbourAddRequest {
    let mut request = with_ntf_use_flag(request);
    let flags = NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed);
    request.message_mut().attributes.push(flags);
    request
}

/// Changes a neighbour request so that it sets the MAC address, in the state `NUD_REACHABLE`.
pub(super) fn with_reachable_mac(
    mut request: NeighbourAddRequest,
    mac: [u8; 6],
) -> NeighbourAddRequest {
    let message = request.message_mut();
    message.header.state = NeighbourState::Reachable;
    let mac = NeighbourAttribute::LinkLayerAddress(mac.to_vec());
    message.attributes.push(mac);
    request
}

/// Changes a neighbour request so that it sets the state `NUD_FAILED`, which has no MAC address.
pub(super) fn with_nud_failed_state(mut request: NeighbourAddRequest) -> NeighbourAddRequest {
    request.message_mut().header.state = NeighbourState::Failed;
    request
}

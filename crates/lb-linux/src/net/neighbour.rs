//! Reads the kernel's neighbour table, and builds requests to update them.

use std::{collections::BTreeSet, io, net::IpAddr, ops::ControlFlow};

use lb_model::Mac;
use nix::libc::{ENODEV, ENOENT};
use rtnetlink::{
    NeighbourAddRequest,
    packet_core::{
        NLM_F_ACK, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
    },
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        neighbour::{
            NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags,
            NeighbourMessage, NeighbourState,
        },
    },
    sys::{Socket, protocols::NETLINK_ROUTE},
};

use super::blocking_request::{for_each_answer, send_blocking_request};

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
}

/// Parses a neighbour message. Returns `None` if it has no IP address.
fn parse_entry(message: &NeighbourMessage) -> Option<NeighbourEntry> {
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
    })
}

/// Returns the entries of the kernel's neighbour table that satisfy `predicate`. It blocks, because a quiet host reads
/// the table in every tick, and an asynchronous request would wake two more threads.
pub(super) fn dump_entries(
    predicate: impl Fn(&NeighbourEntry) -> bool,
) -> io::Result<Vec<NeighbourEntry>> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let (socket, mut entries) = (Socket::new(NETLINK_ROUTE)?, Vec::new());
    for_each_answer(&socket, NLM_F_REQUEST | NLM_F_DUMP, request, |answer| {
        // The library cannot decode every kind of entry, and one of those must not hide the others.
        let payload =
            NetlinkMessage::deserialize(answer.into_inner()).map(|message| message.payload);
        if let Ok(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(message))) =
            payload
        {
            entries.extend(parse_entry(&message).filter(&predicate));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(entries)
}

/// Returns the resolved unicast neighbours on these interfaces, as (interface index, IP address, MAC address). IPv6
/// link-local addresses are skipped.
///
/// # Errors
///
/// Fails if the kernel rejects the request.
pub fn list_resolved_neighbours(interfaces: &BTreeSet<u32>) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
    let entries = dump_entries(|entry| {
        let (interface, ip) = entry.ifindex_and_ip;
        let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        interfaces.contains(&interface)
            && entry.resolution == NeighbourResolution::Resolved
            && !is_link_local
    })?;
    let with_macs = entries.into_iter().filter_map(|entry| {
        let (interface, ip) = entry.ifindex_and_ip;
        Some((interface, ip, Mac(entry.mac?)))
    });
    let mut neighbours =
        Vec::from_iter(with_macs.filter(|(_, ip, mac)| mac.is_unicast() && !ip.is_multicast()));
    neighbours.sort();
    Ok(neighbours)
}

/// Makes the kernel act as if it had sent a packet to a neighbour, given as interface index and address. It
/// then revalidates a stale entry.
///
/// # Errors
///
/// Fails if the kernel rejects a request.
pub fn revalidate_stale_neighbour(neighbour: (u32, IpAddr)) -> io::Result<()> {
    let entry = query_dynamic_entry(neighbour)?;
    if entry.is_none_or(|(entry, _)| entry.header.state != NeighbourState::Stale) {
        return Ok(());
    }
    let mut update = build_message(neighbour);
    update.header.flags = NeighbourFlags::Use;
    send_request(NLM_F_REPLACE, RouteNetlinkMessage::NewNeighbour(update)).map(drop)
}

/// Gives a neighbour's entry the MAC address that the neighbour has named in a request. A missing entry is
/// not created, because the kernel resolves it correctly when it needs it.
///
/// # Errors
///
/// Fails if the kernel rejects a request.
pub fn merge_neighbour_mac(neighbour: (u32, IpAddr), Mac(mac): Mac) -> io::Result<()> {
    let entry = query_dynamic_entry(neighbour)?;
    let Some((entry, _)) = entry.filter(|(_, known_mac)| *known_mac != Some(mac)) else {
        return Ok(());
    };
    let mut update = build_message(neighbour);
    update.header.state = NeighbourState::Stale;
    update.header.flags = entry.header.flags & NeighbourFlags::Router;
    let mac = NeighbourAttribute::LinkLayerAddress(mac.to_vec());
    update.attributes.push(mac);
    send_request(NLM_F_REPLACE, RouteNetlinkMessage::NewNeighbour(update)).map(drop)
}

/// Returns a neighbour's entry and its MAC address, unless the entry is missing, static, managed or
/// maintained by a routing daemon. An update would remove those properties.
fn query_dynamic_entry(
    neighbour: (u32, IpAddr),
) -> io::Result<Option<(NeighbourMessage, Option<[u8; 6]>)>> {
    let request = RouteNetlinkMessage::GetNeighbour(build_message(neighbour));
    let Some(RouteNetlinkMessage::NewNeighbour(message)) = send_request(0, request)?.pop() else {
        return Ok(None);
    };
    let is_external = message.header.flags.contains(NeighbourFlags::ExtLearned);
    let entry = parse_entry(&message).filter(|entry| !entry.is_managed_or_static && !is_external);
    Ok(entry.map(|entry| (message, entry.mac)))
}

fn build_message((ifindex, ip): (u32, IpAddr)) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    let (family, address) = match ip {
        IpAddr::V4(ip) => (AddressFamily::Inet, NeighbourAddress::Inet(ip)),
        IpAddr::V6(ip) => (AddressFamily::Inet6, NeighbourAddress::Inet6(ip)),
    };
    (message.header.family, message.header.ifindex) = (family, ifindex);
    message.header.state = NeighbourState::None;
    message
        .attributes
        .push(NeighbourAttribute::Destination(address));
    message
}

/// Sends a request about one neighbour. It has no answer if the entry or its interface is gone.
fn send_request(flags: u16, request: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
    match send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK | flags, request) {
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENODEV)) => Ok(Vec::new()),
        answers => answers,
    }
}

/// Sets `NTF_EXT_MANAGED` on a neighbour request, so that the kernel resolves the neighbour now and
/// keeps it resolved.
pub(super) fn with_managed_flag(mut request: NeighbourAddRequest) -> NeighbourAddRequest {
    let message = request.message_mut();
    message.header.state = NeighbourState::None;
    message.header.flags = NeighbourFlags::Use;
    let flags = NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed);
    message.attributes.push(flags);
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

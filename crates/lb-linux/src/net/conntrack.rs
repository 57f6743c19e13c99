//! Creates, adjusts and removes conntrack entries for connections whose packets partly bypass
//! conntrack.

use std::{io, ops::ControlFlow, time::Duration};

use lb_common::{Family, Protocol, Tuple};
use netlink_packet_netfilter::{
    NetfilterProtoFamily,
    conntrack::{
        ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Status,
        TCPFlags, Tuple as TuplePart,
    },
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE};

use super::{
    conntrack_limits::{is_conntrack_in_use, raise_unacknowledged_timeout},
    netfilter::send_netfilter_request,
};

const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
/// A `nf_ct_tcp_flags` value that sets `IP_CT_TCP_FLAG_BE_LIBERAL`: the flags byte, then the mask
/// byte.
const BE_LIBERAL_FLAGS: [u8; 2] = [8, 8];

/// Relaxes the conntrack entry of a TCP connection whose packets will mostly bypass conntrack.
/// Conntrack then neither checks the TCP windows nor expires the entry early for lack of an ACK.
/// `request` is the tuple of the client's packets. Does nothing if conntrack has no such entry.
///
/// # Errors
///
/// Fails if the kernel rejects a change.
pub fn relax_conntrack_window_checks_and_timeout(request: &Tuple) -> io::Result<()> {
    if !is_conntrack_in_use()? {
        return Ok(());
    }
    raise_unacknowledged_timeout()?;
    ignore_missing_entry(send_request(
        ConntrackMessage::New,
        0,
        request,
        &[build_tcp_be_liberal_attribute(None)?],
    ))
}

/// Gives conntrack an entry for a TCP connection or UDP flow that has begun on another node. `request`
/// is the tuple of the client's packets after Naru's translation. Without the entry, a reply that comes
/// first would count as a new connection, and be masqueraded or dropped.
///
/// # Errors
///
/// Fails if the kernel rejects the entry.
pub fn insert_conntrack_entry(request: &Tuple, timeout: Duration) -> io::Result<()> {
    // An SCTP entry would need the verification tags.
    if request.protocol == Protocol::Sctp as u8 || !is_conntrack_in_use()? {
        return Ok(());
    }
    let seconds = u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX);
    let mut attributes = vec![
        ConntrackAttribute::CtaTupleReply(build_tuple_parts(&request.reversed())),
        ConntrackAttribute::CtaStatus(Status::SeenReply | Status::Assured | Status::Confirmed),
        ConntrackAttribute::CtaTimeout(seconds),
    ];
    if request.protocol == Protocol::Tcp as u8 {
        let state = Some(TCP_CONNTRACK_ESTABLISHED);
        attributes.push(build_tcp_be_liberal_attribute(state)?);
    }
    let create_or_update =
        || send_request(ConntrackMessage::New, NLM_F_CREATE, request, &attributes);
    match create_or_update() {
        // A reply has already been masqueraded.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            remove_conntrack_entry(&request.reversed())?;
            create_or_update()
        }
        result => result,
    }
}

/// Removes the entry whose first packet had the tuple `original`, if there is one.
pub(super) fn remove_conntrack_entry(original: &Tuple) -> io::Result<()> {
    ignore_missing_entry(send_request(ConntrackMessage::Delete, 0, original, &[]))
}

fn ignore_missing_entry(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Sends a message about the entry with the tuple `original`, and waits for the acknowledgement.
fn send_request(
    build_message: fn(Vec<ConntrackAttribute>) -> ConntrackMessage,
    flags: u16,
    original: &Tuple,
    attributes: &[ConntrackAttribute],
) -> io::Result<()> {
    let family = match original.family() {
        Family::V4 => NetfilterProtoFamily::IPv4,
        Family::V6 => NetfilterProtoFamily::IPv6,
    };
    let original = ConntrackAttribute::CtaTupleOrig(build_tuple_parts(original));
    let message = build_message([&[original], attributes].concat());
    send_netfilter_request(message, NLM_F_ACK | flags, family, |_, _| {
        ControlFlow::Continue(())
    })
}

fn build_tuple_parts(tuple: &Tuple) -> Vec<TuplePart> {
    let addresses = vec![
        IPTuple::SourceAddress(tuple.src.to_ip()),
        IPTuple::DestinationAddress(tuple.dst.to_ip()),
    ];
    let ports = vec![
        ProtoTuple::Protocol(tuple.protocol.into()),
        ProtoTuple::SourcePort(tuple.src_port.get()),
        ProtoTuple::DestinationPort(tuple.dst_port.get()),
    ];
    vec![TuplePart::Ip(addresses), TuplePart::Proto(ports)]
}

/// Builds the attribute that turns off the window checks, and sets the TCP `state` if there is one.
fn build_tcp_be_liberal_attribute(state: Option<u8>) -> io::Result<ConntrackAttribute> {
    // `TCPFlags` has no other constructor.
    let flags = TCPFlags::parse(&BE_LIBERAL_FLAGS).map_err(io::Error::other)?;
    let mut fields = vec![
        ProtoInfoTCP::OriginalFlags(flags.clone()),
        ProtoInfoTCP::ReplyFlags(flags),
    ];
    fields.extend(state.map(ProtoInfoTCP::State));
    let tcp = ProtoInfo::TCP(fields);
    Ok(ConntrackAttribute::CtaProtoInfo(vec![tcp]))
}

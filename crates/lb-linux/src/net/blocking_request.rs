//! Netlink requests that wait for their answer, for callers outside the async runtime.

use std::{io, ops::ControlFlow};

use rtnetlink::{
    packet_core::{
        ErrorBuffer, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
        NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
    },
    sys::{Socket, SocketAddr},
};

/// Sends `message` on a new socket of the netlink `protocol`, and collects all responses. `flags`
/// must ask for a dump or an acknowledgement.
pub(super) fn send_blocking_request<M>(
    protocol: isize,
    flags: u16,
    message: M,
) -> io::Result<Vec<M>>
where
    M: NetlinkSerializable + NetlinkDeserializable + Into<NetlinkPayload<M>>,
{
    collect_answers(&Socket::new(protocol)?, flags, message)
}

/// Dumps only the objects that match the fields of `message`, which the kernel otherwise ignores.
pub(super) fn send_filtered_dump<M>(protocol: isize, message: M) -> io::Result<Vec<M>>
where
    M: NetlinkSerializable + NetlinkDeserializable + Into<NetlinkPayload<M>>,
{
    let socket = Socket::new(protocol)?;
    socket.set_netlink_get_strict_chk(true)?;
    collect_answers(&socket, NLM_F_REQUEST | NLM_F_DUMP, message)
}

fn collect_answers<M>(socket: &Socket, flags: u16, message: M) -> io::Result<Vec<M>>
where
    M: NetlinkSerializable + NetlinkDeserializable + Into<NetlinkPayload<M>>,
{
    let mut answers = Vec::new();
    for_each_answer(socket, flags, message, |answer| {
        let answer = NetlinkMessage::deserialize(answer.into_inner()).map_err(io::Error::other)?;
        if let NetlinkPayload::InnerMessage(answer) = answer.payload {
            answers.push(answer);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(answers)
}

/// Sends `message` on a new `socket`, and calls `visit` with each undecoded response
/// until it breaks.
pub(super) fn for_each_answer<M: NetlinkSerializable + Into<NetlinkPayload<M>>>(
    socket: &Socket,
    flags: u16,
    message: M,
    mut visit: impl FnMut(NetlinkBuffer<&[u8]>) -> io::Result<ControlFlow<()>>,
) -> io::Result<()> {
    socket.connect(&SocketAddr::new(0, 0))?;
    let mut header = NetlinkHeader::default();
    header.flags = flags;
    let mut message = NetlinkMessage::new(header, message.into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let answer = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            let length = (answer.length() as usize).next_multiple_of(4).max(4);
            rest = rest.get(length..).unwrap_or_default();
            if answer.message_type() == NLMSG_ERROR {
                let error = ErrorBuffer::new_checked(answer.payload()).map_err(io::Error::other)?;
                // An acknowledgement is an error message without a code.
                return error.code().map_or(Ok(()), |code| {
                    Err(io::Error::from_raw_os_error(-code.get()))
                });
            }
            if answer.message_type() == NLMSG_DONE || visit(answer)?.is_break() {
                return Ok(());
            }
        }
    }
}

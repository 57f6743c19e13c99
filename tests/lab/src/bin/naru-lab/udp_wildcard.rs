//! A UDP echo server for every address that is routed to a pod. Each reply comes from the request's
//! destination address and contains that address, so one pod can simulate any number of endpoints
//! in a benchmark.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt,
    sockopt::Ipv4PacketInfo,
};

/// Binds a UDP socket with `IP_PKTINFO`, which reports the destination address of each datagram.
pub(crate) fn bind_with_pktinfo(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(listen)?;
    setsockopt(&socket, Ipv4PacketInfo, &true)?;
    Ok(socket)
}

/// Replies to datagrams forever. Each reply is the request's destination address, a newline, and
/// the request's payload.
pub(crate) fn echo_forever(socket: &UdpSocket) {
    let mut buffer = [0; 2048];
    loop {
        // Errors are ICMP port-unreachable reports for earlier replies, and do not affect the next
        // datagram.
        let _ = echo_one_datagram(socket, &mut buffer);
    }
}

fn echo_one_datagram(socket: &UdpSocket, buffer: &mut [u8]) -> nix::Result<()> {
    let mut space = nix::cmsg_space!(nix::libc::in_pktinfo);
    let (length, from, pktinfo) = {
        let mut slices = [IoSliceMut::new(buffer)];
        let received = recvmsg::<SockaddrIn>(
            socket.as_raw_fd(),
            &mut slices,
            Some(&mut space),
            MsgFlags::empty(),
        )?;
        let pktinfo = received.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(info),
            _ => None,
        });
        (received.bytes, received.address, pktinfo)
    };
    let (Some(from), Some(mut pktinfo)) = (from, pktinfo) else {
        return Ok(());
    };
    let name = std::net::Ipv4Addr::from(pktinfo.ipi_addr.s_addr.to_ne_bytes());
    pktinfo.ipi_spec_dst = pktinfo.ipi_addr;
    pktinfo.ipi_ifindex = 0;
    let name = format!("{name}\n");
    let reply = [
        IoSlice::new(name.as_bytes()),
        IoSlice::new(&buffer[..length]),
    ];
    let source = [ControlMessage::Ipv4PacketInfo(&pktinfo)];
    sendmsg(
        socket.as_raw_fd(),
        &reply,
        &source,
        MsgFlags::empty(),
        Some(&from),
    )?;
    Ok(())
}

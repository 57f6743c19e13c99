//! Notifications about changes of nftables, which includes the rules of iptables-nft.

use std::{future::poll_fn, io};

use nix::errno::Errno;
use rtnetlink::sys::{AsyncSocket, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER};

const NFNLGRP_NFTABLES: u32 = 7;

/// A subscription to the transactions of nftables. Their contents are ignored, so a lost notification hides nothing.
pub struct RuleChanges(TokioSocket);

impl RuleChanges {
    /// Subscribes.
    ///
    /// # Errors
    ///
    /// Fails on a kernel without netfilter's netlink.
    pub fn subscribe() -> io::Result<Self> {
        let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
        // The kernel raises this to its minimum, so a large transaction queues only a few messages.
        socket.socket_ref().set_rx_buf_sz(0)?;
        (socket.socket_mut()).bind(&SocketAddr::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
        Ok(Self(socket))
    }

    /// Waits until a transaction has taken effect. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the socket fails.
    pub async fn wait(&mut self) -> io::Result<()> {
        let mut received = poll_fn(|cx| self.0.poll_recv(cx, &mut &mut [0_u8; 1][..])).await;
        // The kernel reports the next overflow only after the queue has been empty.
        loop {
            match received {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.raw_os_error() != Some(Errno::ENOBUFS as i32) => {
                    return Err(error);
                }
                _ => {
                    received = self
                        .0
                        .socket_ref()
                        .recv(&mut &mut [0_u8; 1][..], 0)
                        .map(drop);
                }
            }
        }
    }
}

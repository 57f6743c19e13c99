//! Keeps a card promiscuous if its firmware would otherwise hide the requests for virtual IPs.
//!
//! The firmware of `brcmfmac`, the Wi-Fi of a Raspberry Pi, handles ARP and neighbour solicitations itself, and
//! knows only the addresses of the interface. The driver turns that offload off in promiscuous mode.
#![allow(unsafe_code, reason = "no crate wraps this socket option")]

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use lb_linux::net::Card;
use nix::{
    errno::Errno,
    libc,
    sys::socket::{AddressFamily, SockFlag, SockType, socket},
};

use crate::error::{DatapathError, Result};

const DRIVER_WITH_ARP_OFFLOAD: &str = "brcmfmac";

/// Returns whether `card` must be promiscuous to announce a virtual IP.
pub fn needs_promiscuous_mode(card: &Card) -> bool {
    card.driver == DRIVER_WITH_ARP_OFFLOAD
}

/// The cards that this process keeps promiscuous. The kernel counts such requests and ends each with its socket, so
/// the administrator's own setting stays, and a killed agent leaves nothing behind.
#[derive(Default)]
pub struct PromiscuousCards {
    sockets_by_ifindex: BTreeMap<u32, OwnedFd>,
}

impl PromiscuousCards {
    /// Makes the `cards`, which are names by index, promiscuous, and releases all others.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses a request. The next call repeats it.
    pub fn sync(&mut self, cards: &BTreeMap<u32, String>) -> Result<()> {
        (self.sockets_by_ifindex).retain(|index, _| cards.contains_key(index));
        for (&index, name) in cards {
            if let Entry::Vacant(entry) = self.sockets_by_ifindex.entry(index) {
                let failed = |source| DatapathError::Promiscuous {
                    interface: name.clone(),
                    source,
                };
                entry.insert(request_promiscuous_mode(index).map_err(failed)?);
                tracing::info!(
                    "{name}: turned promiscuous mode on, because its firmware hides ARP requests for virtual IPs"
                );
            }
        }
        Ok(())
    }
}

/// Returns a packet socket that keeps the interface promiscuous. It has no protocol, and so receives nothing.
fn request_promiscuous_mode(ifindex: u32) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    let request = libc::packet_mreq {
        mr_ifindex: ifindex.cast_signed(),
        mr_type: libc::PACKET_MR_PROMISC as u16,
        mr_alen: 0,
        mr_address: [0; 8],
    };
    // SAFETY: the kernel only reads `request`, whose size is given.
    Errno::result(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_ADD_MEMBERSHIP,
            (&raw const request).cast(),
            size_of_val(&request) as libc::socklen_t,
        )
    })?;
    Ok(socket)
}

//! The errors of the DHCP client.

use std::{io, net::Ipv4Addr};

/// The reason why a lease could not be acquired or renewed.
#[derive(Debug, thiserror::Error)]
pub enum DhcpError {
    /// No server replied in time.
    #[error(
        "no DHCP server answers; check that one runs on another machine and has free addresses"
    )]
    Timeout,
    /// The server refused the requested address with a DHCPNAK.
    #[error("the DHCP server refuses {0}; Naru asks for another address")]
    Refused(Ipv4Addr),
    /// The server offered only addresses outside the pool.
    #[error(
        "the DHCP server offers {0}, which is not in the pool; write the server's range into \
         spec.addresses"
    )]
    OfferOutsidePool(Ipv4Addr),
    /// Sending or receiving on the interface failed.
    #[error("{0}; DHCP needs an Ethernet interface that is up")]
    Link(#[from] io::Error),
}

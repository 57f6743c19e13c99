//! Announces virtual IPs on the LAN: sends gratuitous ARP and unsolicited neighbour advertisements,
//! joins the solicited-node multicast groups, and detects address conflicts. ARP and NDP requests
//! are answered by the kernel program.
//!
//! [`Announcer::set_claims`] sets the addresses that this node claims on each interface. A
//! supervisor task runs one speaker task per usable interface and protocol, and follows link
//! changes.
//!
//! This module does not verify its input. Claim only addresses whose datapath is ready and that the
//! kernel program answers for ([`crate::datapath::Datapath::set_claims`], after
//! [`filter_answerable_claims`]).
//!
//! ```text
//! set_claims ─► claims ─┬─► supervisor (netlink events) ─► starts and stops speakers
//!                       └─► speaker per interface: frames ◄─► discovery (ARP, NDP)
//! ```

mod acd;
mod arp;
mod burst;
mod discovery;
mod groups;
mod monitor;
mod ndp;
mod prober;
mod socket;
mod speaker;
mod status;
mod supervisor;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use lb_common::ArpNdpCounters;
use tokio::{sync::watch, task::JoinHandle};

pub(crate) use self::socket::LinkSocket;
use self::status::StatusTable;
pub use self::{
    acd::probe_for_conflicts,
    monitor::{AddressOwnerMonitor, OwnerChange},
    status::{AnnounceState, AnnounceStatus, SkipReason},
};
use crate::net::{Link, Mac, NetError, NetlinkClient};

/// The VIPs that this node answers ARP or NDP for, each with the indices of the interfaces to
/// answer on.
pub type Claims = BTreeMap<IpAddr, BTreeSet<u32>>;

/// The kernel program's counts of ARP and NDP requests and responses, by (VIP, interface index).
pub type ClaimCounts = BTreeMap<(IpAddr, u32), ArpNdpCounters>;

/// Whether an address can be announced on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnounceAbility {
    /// The interface supports announcing, and its link is up.
    Ready,
    /// The interface supports announcing, but its link is down.
    LinkDown,
    /// The interface does not exist, or cannot do ARP or NDP.
    Unsupported,
}

impl AnnounceAbility {
    /// Checks whether `vip` can be announced on `interface`.
    pub fn check(vip: IpAddr, interface: u32, links: &BTreeMap<u32, Link>) -> Self {
        match supervisor::check_announceable(links, interface, vip) {
            Ok(()) => Self::Ready,
            Err(SkipReason::Down | SkipReason::NoCarrier) => Self::LinkDown,
            Err(_) => Self::Unsupported,
        }
    }
}

/// Returns `claims` without the interfaces that cannot do ARP or NDP. The kernel program cannot
/// decide this from the ingress interface: a bridge port, for example, also sees the bridge's
/// frames.
pub fn filter_answerable_claims(claims: &Claims, links: &BTreeMap<u32, Link>) -> Claims {
    let mut answerable = claims.clone();
    for (&vip, interfaces) in &mut answerable {
        interfaces.retain(|&ifindex| {
            AnnounceAbility::check(vip, ifindex, links) != AnnounceAbility::Unsupported
        });
    }
    answerable
}

/// Announces the claimed addresses by ARP and NDP until it is dropped.
pub struct Announcer {
    shared: Arc<SharedState>,
    supervisor: JoinHandle<()>,
}

/// The state that the announcer shares with its supervisor and speaker tasks.
struct SharedState {
    claims: watch::Sender<Claims>,
    status_table: Mutex<StatusTable>,
}

// === impl Announcer ===

impl Announcer {
    /// Starts the announcer with no claims. Its sockets are created in the network namespace of the
    /// current tokio runtime's threads.
    ///
    /// # Errors
    ///
    /// Fails if the subscription to link changes cannot be opened.
    pub fn start(netlink: NetlinkClient) -> Result<Self, NetError> {
        let events = netlink.subscribe()?;
        let shared = Arc::new(SharedState {
            claims: watch::Sender::new(Claims::new()),
            status_table: Mutex::default(),
        });
        let supervisor = tokio::spawn(supervisor::run(Arc::clone(&shared), netlink, events));
        Ok(Self { shared, supervisor })
    }

    /// Replaces the claims. New (address, interface) pairs are announced, and existing pairs are
    /// not affected. After this returns, nothing more is sent for removed pairs.
    pub fn set_claims(&self, claims: Claims) {
        self.shared.claims.send_if_modified(|current| {
            let modified = *current != claims;
            *current = claims;
            modified
        });
        let claims = self.shared.claims.borrow().clone();
        self.shared.lock_status_table().retain_counters(&claims);
    }

    /// Announces those of `addresses` that are claimed again. Use it after another host has
    /// announced them.
    pub fn reannounce(&self, addresses: &BTreeSet<IpAddr>) {
        if !addresses.is_empty() {
            self.shared
                .lock_status_table()
                .request_reannouncement(addresses);
            self.shared.claims.send_modify(|_| {});
        }
    }

    /// Checks whether [`Self::take_conflicts`] would return anything.
    pub fn has_conflicts(&self) -> bool {
        !self.shared.lock_status_table().conflicts.is_empty()
    }

    /// Returns the claimed addresses that another host has used since the last call, each with that
    /// host's MAC address.
    pub fn take_conflicts(&self) -> BTreeMap<IpAddr, Mac> {
        std::mem::take(&mut self.shared.lock_status_table().conflicts)
    }

    /// Returns the state and counters of every claimed (address, interface) pair. `counts` holds
    /// the kernel program's counters.
    pub fn status(&self, counts: &ClaimCounts) -> Vec<AnnounceStatus> {
        let claims = self.shared.claims.borrow().clone();
        let table = self.shared.lock_status_table();
        let pairs = claims
            .iter()
            .flat_map(|(vip, interfaces)| interfaces.iter().map(move |&index| (*vip, index)));
        pairs
            .map(|(vip, index)| {
                let count = counts.get(&(vip, index)).copied().unwrap_or_default();
                table.claim_status(vip, index, count)
            })
            .collect()
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        // Aborting the supervisor also stops its speakers.
        self.supervisor.abort();
    }
}

// === impl SharedState ===

impl SharedState {
    /// Locks the status table. Poisoning is ignored, because the table is plain data that stays
    /// valid after a panic.
    fn lock_status_table(&self) -> MutexGuard<'_, StatusTable> {
        self.status_table
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

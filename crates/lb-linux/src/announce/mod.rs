//! Announces virtual IPs on the LAN: sends gratuitous ARP and unsolicited neighbour advertisements,
//! joins the solicited-node multicast groups, and detects address conflicts. ARP and NDP requests
//! are answered by the kernel program.
//!
//! [`Announcer::set_announced_vips`] sets the claims: the VIPs that this node answers for on each
//! interface. A supervisor task runs one speaker task per usable interface and protocol, and
//! follows link changes.
//!
//! This module does not verify its input. Claim only addresses whose datapath is ready and that the
//! kernel program answers for (after [`filter_arp_ndp_capable_interfaces`]).
//!
//! ```text
//! claims ─┬─► supervisor (netlink events) ─► starts and stops speakers
//!         └─► speaker per interface: frames ◄─► discovery (ARP, NDP)
//! ```

mod arp;
mod burst;
mod discovery;
mod groups;
mod host_prober;
mod ndp;
mod prober;
mod socket;
mod speaker;
mod status;
mod supervisor;
mod watcher;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use lb_common::ArpNdpCounters;
use lb_model::{InterfacesByVip, Mac};
use tokio::{sync::watch, task::JoinHandle};

pub(crate) use self::socket::LinkSocket;
use self::status::AnnounceStatusTable;
pub use self::{
    host_prober::{HostProber, LocalSubnet},
    status::{AnnounceState, AnnounceStatus, SkipReason},
    watcher::{AddressWatcher, QueryReplies, WatchEvent},
};
use crate::net::{Link, NetError, NetlinkClient};

/// The kernel program's counts of ARP and NDP requests and responses, by (VIP, interface index).
pub type ArpNdpCountersByVip = BTreeMap<(IpAddr, u32), ArpNdpCounters>;

/// Whether an address can be announced on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterfaceAnnounceSupport {
    /// The interface supports announcing, and its link is up.
    Ready,
    /// The interface supports announcing, but its link is down.
    LinkDown,
    /// The interface does not exist, or cannot do ARP or NDP.
    Unsupported,
}

impl InterfaceAnnounceSupport {
    /// Checks whether `vip` can be announced on `interface`.
    pub fn for_vip_on_interface(vip: IpAddr, interface: u32, links: &BTreeMap<u32, Link>) -> Self {
        match supervisor::check_announceable(links, interface, vip) {
            Ok(()) => Self::Ready,
            Err(SkipReason::Down | SkipReason::NoCarrier) => Self::LinkDown,
            Err(_) => Self::Unsupported,
        }
    }
}

/// Removes the interfaces that cannot do ARP or NDP from each VIP's set of interfaces to answer on.
/// The kernel program cannot decide this from the ingress interface: a bridge port, for example,
/// also sees the bridge's frames.
pub fn filter_arp_ndp_capable_interfaces(
    claims: &InterfacesByVip,
    links: &BTreeMap<u32, Link>,
) -> InterfacesByVip {
    let mut answerable = claims.clone();
    for (&vip, interfaces) in &mut answerable {
        interfaces.retain(|&ifindex| {
            InterfaceAnnounceSupport::for_vip_on_interface(vip, ifindex, links)
                != InterfaceAnnounceSupport::Unsupported
        });
    }
    answerable
}

/// Announces this node's VIPs by ARP and NDP until it is dropped.
pub struct Announcer {
    shared_state: Arc<AnnouncerSharedState>,
    supervisor_task: JoinHandle<()>,
}

/// The state that the announcer shares with its background tasks: the VIPs to announce, and their
/// status.
struct AnnouncerSharedState {
    vips_to_announce: watch::Sender<InterfacesByVip>,
    /// The IPv6 addresses whose neighbour advertisements have the Router flag.
    router_addresses: watch::Sender<BTreeSet<IpAddr>>,
    status_table: Mutex<AnnounceStatusTable>,
}

// === impl Announcer ===

impl Announcer {
    /// Starts the announcer, at first with no VIPs to announce. Its sockets are created in the
    /// network namespace of the current tokio runtime's threads.
    ///
    /// # Errors
    ///
    /// Fails if the subscription to link changes cannot be opened.
    pub fn start(netlink: NetlinkClient) -> Result<Self, NetError> {
        let events = netlink.subscribe()?;
        let shared = Arc::new(AnnouncerSharedState {
            vips_to_announce: watch::Sender::new(InterfacesByVip::new()),
            router_addresses: watch::Sender::default(),
            status_table: Mutex::default(),
        });
        let supervisor = tokio::spawn(supervisor::supervise_interface_announcers(
            Arc::clone(&shared),
            netlink,
            events,
        ));
        Ok(Self {
            shared_state: shared,
            supervisor_task: supervisor,
        })
    }

    /// Replaces the VIPs to announce and their interfaces. New (address, interface) pairs are
    /// announced, and existing pairs are not affected. After this returns, nothing more is sent for
    /// removed pairs.
    pub fn set_announced_vips(&self, claims: InterfacesByVip) {
        self.shared_state
            .vips_to_announce
            .send_if_modified(|current| {
                let modified = *current != claims;
                *current = claims;
                modified
            });
        let claims = self.shared_state.vips_to_announce.borrow().clone();
        self.shared_state
            .lock_status_table()
            .retain_counters_of_announced_vips(&claims);
    }

    /// Sets the IPv6 addresses whose advertisements have the Router flag from now on.
    pub fn set_router_addresses(&self, addresses: BTreeSet<IpAddr>) {
        self.shared_state.router_addresses.send_replace(addresses);
    }

    /// Repeats the gratuitous ARP or NDP announcements for those `addresses` that this node answers
    /// for. Use it after another host has announced them.
    pub fn reannounce(&self, addresses: &BTreeSet<IpAddr>) {
        if !addresses.is_empty() {
            self.shared_state
                .lock_status_table()
                .request_reannouncement(addresses);
            self.shared_state.vips_to_announce.send_modify(|_| {});
        }
    }

    /// Whether another host has used one of this node's VIPs since the last call of
    /// [`Self::drain_address_conflicts`].
    pub fn has_address_conflicts(&self) -> bool {
        !self
            .shared_state
            .lock_status_table()
            .conflicting_mac_by_vip
            .is_empty()
    }

    /// Returns this node's VIPs that another host has used since the last call, each with that
    /// host's MAC address.
    pub fn drain_address_conflicts(&self) -> BTreeMap<IpAddr, Mac> {
        std::mem::take(&mut self.shared_state.lock_status_table().conflicting_mac_by_vip)
    }

    /// Returns the state and counters of every (VIP, interface) pair that this node announces.
    /// `counts` holds the kernel program's counters.
    pub fn status(&self, counts: &ArpNdpCountersByVip) -> Vec<AnnounceStatus> {
        let claims = self.shared_state.vips_to_announce.borrow().clone();
        let table = self.shared_state.lock_status_table();
        let pairs = claims
            .iter()
            .flat_map(|(vip, interfaces)| interfaces.iter().map(move |&index| (*vip, index)));
        pairs
            .map(|(vip, index)| {
                let count = counts.get(&(vip, index)).copied().unwrap_or_default();
                table.vip_status(vip, index, count)
            })
            .collect()
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        // Aborting the supervisor also stops its speakers.
        self.supervisor_task.abort();
    }
}

// === impl AnnouncerSharedState ===

impl AnnouncerSharedState {
    /// Locks the status table. Poisoning is ignored, because the table is plain data that stays
    /// valid after a panic.
    fn lock_status_table(&self) -> MutexGuard<'_, AnnounceStatusTable> {
        self.status_table
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

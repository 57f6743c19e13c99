//! Claims virtual IPs on the LAN: announces takeovers, joins the groups that questions go
//! to, and hears who else claims an address. Answering is the kernel program's part.
//!
//! [`Announcer::set_claims`] says which address is claimed on which interface; one
//! supervisor task keeps one speaker task for each interface and protocol that can carry
//! them, through all that happens to interfaces. Only call it for addresses whose datapath
//! is in place, and that the program answers for ([`crate::datapath::Datapath::set_claims`],
//! with what [`answerable`] leaves of them): this module speaks, it does not verify.
//!
//! ```text
//! set_claims ─► claims ─┬─► supervisor (netlink events) ─► starts and stops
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

use lb_common::ClaimCount;
use tokio::{sync::watch, task::JoinHandle};

pub(crate) use self::socket::LinkSocket;
use self::status::Table;
pub use self::{
    acd::stations,
    monitor::{Departure, Monitor},
    status::{AnnounceState, AnnounceStatus, SkipReason},
};
use crate::net::{Link, Mac, NetError, Network};

/// What is claimed where: virtual IP → indices of interfaces.
pub type Claims = BTreeMap<IpAddr, BTreeSet<u32>>;

/// What the program counted: virtual IP and index of the interface → questions and answers.
pub type ClaimCounts = BTreeMap<(IpAddr, u32), ClaimCount>;

/// Whether an interface carries questions for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carries {
    /// Its link is up.
    Now,
    /// Once its link is up.
    Later,
    /// It is of a kind that has no such questions.
    Never,
}

impl Carries {
    /// Of this interface and this address.
    pub fn of(vip: IpAddr, interface: u32, links: &BTreeMap<u32, Link>) -> Self {
        match supervisor::carries(links, interface, vip) {
            Ok(()) => Self::Now,
            Err(SkipReason::Down | SkipReason::NoCarrier) => Self::Later,
            Err(_) => Self::Never,
        }
    }
}

/// The claims that may be answered for: on interfaces that can carry them. What a frame came
/// in by says nothing of that: a port of a bridge, say, sees the bridge's.
pub fn answerable(claims: &Claims, links: &BTreeMap<u32, Link>) -> Claims {
    let mut answerable = claims.clone();
    for (&vip, interfaces) in &mut answerable {
        interfaces.retain(|&it| Carries::of(vip, it, links) != Carries::Never);
    }
    answerable
}

/// Speaks for the claimed addresses for as long as it lives.
pub struct Announcer {
    shared: Arc<Shared>,
    supervisor: JoinHandle<()>,
}

/// What the announcer's tasks have in common.
struct Shared {
    claims: watch::Sender<Claims>,
    table: Mutex<Table>,
}

// === impl Announcer ===

impl Announcer {
    /// Starts it, claiming nothing yet. Its sockets are made in the network namespace
    /// of the threads of the current tokio runtime.
    ///
    /// # Errors
    /// Where changes of interfaces cannot be followed.
    pub fn start(net: Network) -> Result<Self, NetError> {
        let events = net.events()?;
        let shared = Arc::new(Shared {
            claims: watch::Sender::new(Claims::new()),
            table: Mutex::default(),
        });
        let supervisor = tokio::spawn(supervisor::run(Arc::clone(&shared), net, events));
        Ok(Self { shared, supervisor })
    }

    /// Replaces what is claimed. Pairs of address and interface that are new are
    /// announced, those that stay go on undisturbed, and for those that are gone nothing
    /// is sent any more once this has returned.
    pub fn set_claims(&self, claims: Claims) {
        self.shared.claims.send_if_modified(|current| {
            let modified = *current != claims;
            *current = claims;
            modified
        });
        let claims = self.shared.claims.borrow().clone();
        self.shared.table().retain_counters(&claims);
    }

    /// Announces these once more, those of them that are claimed: somebody else has spoken for
    /// them meanwhile.
    pub fn repeat(&self, addresses: &BTreeSet<IpAddr>) {
        if !addresses.is_empty() {
            self.shared.table().repeat(addresses);
            self.shared.claims.send_modify(|_| {});
        }
    }

    /// Checks whether [`Self::take_conflicts`] would return anything.
    pub fn has_conflicts(&self) -> bool {
        !self.shared.table().conflicts.is_empty()
    }

    /// Returns the claimed addresses that another station has used since the last call.
    pub fn take_conflicts(&self) -> BTreeMap<IpAddr, Mac> {
        std::mem::take(&mut self.shared.table().conflicts)
    }

    /// Every claim, by address and interface, with what came of it, and what the program
    /// counted.
    pub fn status(&self, counts: &ClaimCounts) -> Vec<AnnounceStatus> {
        let claims = self.shared.claims.borrow().clone();
        let table = self.shared.table();
        let pairs = claims
            .iter()
            .flat_map(|(vip, interfaces)| interfaces.iter().map(move |&index| (*vip, index)));
        pairs
            .map(|(vip, index)| {
                let count = counts.get(&(vip, index)).copied().unwrap_or_default();
                table.status(vip, index, count)
            })
            .collect()
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        // Its speakers end with it.
        self.supervisor.abort();
    }
}

// === impl Shared ===

impl Shared {
    /// Plain data, valid whatever a panicking holder was doing.
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

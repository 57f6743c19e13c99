//! Keeps this host's floating addresses on their interfaces for as long as the announce lease lasts.
//!
//! A thread renews their lifetimes, so a busy main loop costs no address. The gossip thread does not
//! do it, because a netlink request may wait for the kernel's routing lock. When the agent is killed
//! or hangs, the lease ends, and the kernel removes the addresses.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::Duration,
};

use anyhow::Context;
use lb_node::{datapath::ArpResponderDeadline, net::FloatingAddress};

/// Time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest lifetime of an address. It outlasts one missed renewal.
const MIN_LIFETIME: Duration = Duration::from_secs(3);

/// Adds and removes floating addresses. The renewal thread ends after this value is dropped.
pub(crate) struct AddressInstaller(Arc<Mutex<HeldAddresses>>);

struct HeldAddresses {
    addresses: BTreeSet<FloatingAddress>,
    lease: ArpResponderDeadline,
    /// Whether a renewal has failed since the agent last asked.
    has_renewal_failed: bool,
}

impl AddressInstaller {
    /// Adopts those of the `configured` addresses that the previous agent has left on the
    /// interfaces, and starts the renewal thread. Other leftovers expire.
    pub(crate) fn start_thread(
        configured: &BTreeSet<IpAddr>,
        lease: ArpResponderDeadline,
    ) -> anyhow::Result<Self> {
        let mut inherited = Vec::new();
        if !configured.is_empty() {
            inherited = FloatingAddress::list_installed().context("listing floating addresses")?;
            inherited.retain(|installed| configured.contains(&installed.address.addr()));
        }
        let held = Arc::new(Mutex::new(HeldAddresses {
            addresses: inherited.into_iter().collect(),
            lease,
            has_renewal_failed: false,
        }));
        let weak = Arc::downgrade(&held);
        let thread = thread::Builder::new().name("floating".to_owned());
        thread
            .spawn(move || renew_until_dropped(&weak))
            .context("starting the thread that renews floating addresses")?;
        Ok(Self(held))
    }

    /// Returns whether this host has `ip` as a floating address.
    pub(crate) fn holds(&self, ip: IpAddr) -> bool {
        let held = lock(&self.0);
        held.addresses.iter().any(|held| held.address.addr() == ip)
    }

    /// Returns the floating addresses that this host has.
    pub(crate) fn list_addresses(&self) -> BTreeSet<FloatingAddress> {
        lock(&self.0).addresses.clone()
    }

    /// Returns whether an address was lost since the last call, because its renewal failed.
    pub(crate) fn take_renewal_failure(&self) -> bool {
        std::mem::take(&mut lock(&self.0).has_renewal_failed)
    }

    /// Renews the lifetimes at once, so that they follow a changed lease.
    pub(crate) fn renew_lifetimes(&self) {
        lock(&self.0).renew_lifetimes();
    }

    /// Makes `desired` the host's floating addresses. Returns those that could not be added.
    pub(super) fn set_addresses(
        &self,
        desired: &BTreeSet<FloatingAddress>,
    ) -> Vec<(IpAddr, io::Error)> {
        let mut held = lock(&self.0);
        for released in held.addresses.extract_if(.., |old| !desired.contains(old)) {
            let ip = released.address.addr();
            match released.remove() {
                Ok(()) => tracing::info!("removed the floating address {ip}"),
                Err(error) => tracing::error!("removing {ip}: {error}; it stays until it expires"),
            }
        }
        let mut failures = Vec::new();
        for gained in desired - &held.addresses {
            let ip = gained.address.addr();
            match gained.install(MIN_LIFETIME) {
                Ok(()) => {
                    tracing::info!("added the floating address {ip}");
                    held.addresses.insert(gained);
                }
                Err(error) => failures.push((ip, error)),
            }
        }
        failures
    }
}

impl HeldAddresses {
    /// Renews the lifetimes while the lease lasts, and gives up the addresses that the kernel rejects.
    fn renew_lifetimes(&mut self) {
        let lifetime = match self.lease.remaining() {
            Ok(Duration::ZERO) => return,
            Ok(remaining) => remaining.max(MIN_LIFETIME),
            Err(error) => return tracing::error!("{error}; the floating addresses will expire"),
        };
        self.addresses.retain(|held| {
            let Err(error) = held.install(lifetime) else {
                return true;
            };
            let ip = held.address.addr();
            tracing::warn!("renewing the floating address {ip}: {error}");
            self.has_renewal_failed = true;
            false
        });
    }
}

fn renew_until_dropped(held: &Weak<Mutex<HeldAddresses>>) {
    loop {
        thread::sleep(RENEWAL_INTERVAL);
        match held.upgrade() {
            Some(held) => lock(&held).renew_lifetimes(),
            None => return,
        }
    }
}

/// Locks the addresses. Poisoning is ignored, because the set stays valid after a panic.
fn lock(held: &Mutex<HeldAddresses>) -> MutexGuard<'_, HeldAddresses> {
    held.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Adds this host's floating addresses to their interfaces, and renews the addresses' lifetimes for as
//! long as the agent keeps extending its deadline for answering ARP and NDP.
//!
//! A dedicated thread renews the lifetimes, so that no address expires while the main loop is busy. The
//! gossip thread is not used for this, because a netlink request may block on the kernel's routing
//! lock. When the agent is killed or hangs, the renewals stop, and the kernel removes the addresses
//! unless the next agent adopts them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use lb_datapath::ArpResponderDeadline;
use lb_linux::net::FloatingAddress;
use lb_model::{
    FloatingAddressGroup,
    timers::{LIFETIME_POLL_INTERVAL, LIFETIME_RENEWAL_INTERVAL, MAX_STARTUP_TIME, MIN_LIFETIME},
};

/// The file in the run directory that exists while a starting agent keeps the previous agent's floating
/// addresses alive.
const STARTUP_MARKER: &str = "floating-startup";

/// Adds and removes floating addresses. The renewal thread ends after this value is dropped.
pub(crate) struct AddressInstaller(Arc<Mutex<InstalledFloatingAddresses>>);

#[derive(Default)]
struct InstalledFloatingAddresses {
    addresses: BTreeSet<FloatingAddress>,
    /// The number of times that this agent has added each address.
    install_count_by_address: BTreeMap<IpAddr, u64>,
    /// The deadline until which this node may announce addresses, which a running agent keeps
    /// extending. `None` until the maps are open.
    announcement_deadline: Option<ArpResponderDeadline>,
    /// The time until which a starting agent renews the lifetimes of the previous agent's floating
    /// addresses, although it may not announce addresses yet.
    startup_lifetime_renewal_deadline: Option<Instant>,
    /// The path of the file that marks this agent's start as unfinished. `None` once the start has
    /// finished.
    unfinished_startup_marker_path: Option<PathBuf>,
    lifetimes_renewed_at: Option<Instant>,
    /// Whether a floating address has disappeared from its interface, or could not be renewed, since
    /// the last call of `take_address_lost_flag`.
    has_lost_address: bool,
}

impl AddressInstaller {
    /// Takes over the floating addresses of `groups` that the previous agent has left on the
    /// interfaces, and starts the thread that renews their lifetimes. Leftover addresses that are no
    /// longer configured expire.
    pub(crate) fn start_thread(
        groups: &[FloatingAddressGroup],
        run_dir: &Path,
    ) -> anyhow::Result<Self> {
        let configured: BTreeSet<IpAddr> =
            groups.iter().flat_map(FloatingAddressGroup::ips).collect();
        let mut inherited = Vec::new();
        if !configured.is_empty() {
            inherited = FloatingAddress::list_installed().context("listing floating addresses")?;
            inherited.retain(|installed| configured.contains(&installed.address.addr()));
        }
        let marker = run_dir.join(STARTUP_MARKER);
        let may_renew = !inherited.is_empty() && create_startup_marker(&marker);
        let mut held = InstalledFloatingAddresses {
            addresses: inherited.into_iter().collect(),
            startup_lifetime_renewal_deadline: may_renew.then(|| Instant::now() + MAX_STARTUP_TIME),
            unfinished_startup_marker_path: Some(marker),
            ..InstalledFloatingAddresses::default()
        };
        held.renew_lifetimes_if_due();
        let held = Arc::new(Mutex::new(held));
        let weak = Arc::downgrade(&held);
        let thread = thread::Builder::new().name("floating".to_owned());
        thread
            .spawn(move || renew_lifetimes_until_installer_dropped(&weak))
            .context("starting the thread that renews floating addresses")?;
        Ok(Self(held))
    }

    /// Sets the deadline until which this node may announce addresses. After the startup, the
    /// addresses' lifetimes are renewed only while that deadline has not passed.
    pub(super) fn set_announcement_deadline(&self, lease: ArpResponderDeadline) {
        lock_addresses(&self.0).announcement_deadline = Some(lease);
    }

    /// Ends the startup phase, in which the floating addresses are kept from expiring even if this node
    /// may not announce addresses yet. Removes the file that marks the start as unfinished.
    pub(super) fn end_startup(&self) {
        let mut held = lock_addresses(&self.0);
        held.startup_lifetime_renewal_deadline = None;
        if let Some(marker) = held.unfinished_startup_marker_path.take()
            && marker.exists()
            && let Err(error) = fs::remove_file(&marker)
        {
            tracing::warn!("removing {}: {error}", marker.display());
        }
    }

    /// Returns whether this host has `ip` as a floating address.
    pub(crate) fn is_address_installed(&self, ip: IpAddr) -> bool {
        let held = lock_addresses(&self.0);
        held.addresses.iter().any(|held| held.address.addr() == ip)
    }

    /// Returns the floating addresses that this host has.
    pub(crate) fn list_addresses(&self) -> BTreeSet<FloatingAddress> {
        lock_addresses(&self.0).addresses.clone()
    }

    /// Returns the floating addresses that this host has, each with the number of times that this
    /// agent has added it.
    pub(crate) fn count_installs_by_address(&self) -> BTreeMap<IpAddr, u64> {
        let held = lock_addresses(&self.0);
        let ips = held.addresses.iter().map(|held| held.address.addr());
        ips.map(|ip| {
            (
                ip,
                held.install_count_by_address
                    .get(&ip)
                    .copied()
                    .unwrap_or_default(),
            )
        })
        .collect()
    }

    /// Returns whether a floating address has disappeared from its interface since the last call.
    pub(crate) fn take_address_lost_flag(&self) -> bool {
        std::mem::take(&mut lock_addresses(&self.0).has_lost_address)
    }

    /// Forgets the addresses that another program has removed, so that they are added again. Does
    /// nothing once the deadline for announcing has passed: they may then have expired, and another
    /// host may have taken them.
    pub(super) fn forget_removed_addresses(&self) {
        let mut held = lock_addresses(&self.0);
        if !held.read_time_until_announcement_deadline().is_zero() {
            held.forget_missing_addresses();
        }
    }

    /// Renews the lifetimes of the floating addresses a last time, so that they stay on their
    /// interfaces until the next agent can take them over.
    pub(crate) fn renew_lifetimes_at_exit(&self) {
        lock_addresses(&self.0).renew_lifetimes();
    }

    /// Makes `desired` the host's floating addresses. Returns those that could not be added.
    pub(super) fn set_addresses(
        &self,
        desired: &BTreeSet<FloatingAddress>,
    ) -> Vec<(IpAddr, io::Error)> {
        let mut held = lock_addresses(&self.0);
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
            match gained.install(
                held.read_time_until_announcement_deadline()
                    .max(MIN_LIFETIME),
            ) {
                Ok(()) => {
                    tracing::info!("added the floating address {ip}");
                    if held.addresses.is_empty() {
                        held.lifetimes_renewed_at = Some(Instant::now());
                    }
                    held.addresses.insert(gained);
                    *held.install_count_by_address.entry(ip).or_default() += 1;
                }
                Err(error) => failures.push((ip, error)),
            }
        }
        failures
    }
}

impl InstalledFloatingAddresses {
    fn read_time_until_announcement_deadline(&self) -> Duration {
        let remaining = self
            .announcement_deadline
            .as_ref()
            .map(ArpResponderDeadline::remaining);
        remaining
            .unwrap_or(Ok(Duration::ZERO))
            .unwrap_or_else(|error| {
                tracing::error!("{error}; the floating addresses will expire");
                Duration::ZERO
            })
    }

    fn renew_lifetimes_if_due(&mut self) {
        let is_due = self
            .lifetimes_renewed_at
            .is_none_or(|time| time.elapsed() >= LIFETIME_RENEWAL_INTERVAL);
        let is_starting = self
            .startup_lifetime_renewal_deadline
            .is_some_and(|time| Instant::now() < time);
        if is_due && (is_starting || !self.read_time_until_announcement_deadline().is_zero()) {
            self.renew_lifetimes();
        }
    }

    /// Renews the lifetime of each floating address on its interface. Stops tracking the addresses that
    /// have disappeared, or whose renewal the kernel rejects.
    fn renew_lifetimes(&mut self) {
        // A renewal would add a missing address without an announcement or an event.
        self.forget_missing_addresses();
        let lifetime = self
            .read_time_until_announcement_deadline()
            .max(MIN_LIFETIME);
        self.lifetimes_renewed_at = Some(Instant::now());
        self.addresses.retain(|held| {
            let Err(error) = held.install(lifetime) else {
                return true;
            };
            let ip = held.address.addr();
            tracing::warn!("renewing the floating address {ip}: {error}");
            self.has_lost_address = true;
            false
        });
    }

    fn forget_missing_addresses(&mut self) {
        if self.addresses.is_empty() {
            return;
        }
        let installed = match FloatingAddress::list_installed() {
            Ok(installed) => BTreeSet::from_iter(installed),
            Err(error) => return tracing::warn!("listing the floating addresses: {error}"),
        };
        for missing in self
            .addresses
            .extract_if(.., |held| !installed.contains(held))
        {
            let ip = missing.address.addr();
            tracing::warn!("the floating address {ip} has disappeared from its interface");
            self.has_lost_address = true;
        }
    }
}

/// Creates the file that marks an unfinished start. Returns false if the previous agent has left one,
/// in which case this agent must not renew addresses while it starts. Agents that fail at every start
/// would otherwise keep an address for ever, without its checks.
fn create_startup_marker(path: &Path) -> bool {
    match File::create_new(path) {
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            tracing::warn!(
                "the previous agent did not finish its start, so its floating addresses may expire"
            );
            false
        }
        Err(error) => {
            tracing::warn!("creating {}: {error}", path.display());
            true
        }
    }
}

fn renew_lifetimes_until_installer_dropped(held: &Weak<Mutex<InstalledFloatingAddresses>>) {
    let renew = |held: Arc<Mutex<_>>| {
        let mut held = lock_addresses(&held);
        held.renew_lifetimes_if_due();
        // The first address that is added needs no renewal for a whole interval.
        match held.addresses.is_empty() {
            true => LIFETIME_RENEWAL_INTERVAL,
            false => LIFETIME_POLL_INTERVAL,
        }
    };
    while let Some(pause) = held.upgrade().map(renew) {
        thread::sleep(pause);
    }
}

/// Locks the addresses. Poisoning is ignored, because the set stays valid after a panic.
fn lock_addresses(
    held: &Mutex<InstalledFloatingAddresses>,
) -> MutexGuard<'_, InstalledFloatingAddresses> {
    held.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Finds the VIPs that linger for their connections: those that have lost their last usable backend on
//! this node, but still have open connections. Such a VIP must still be announced, or its connections
//! would break when the clients' ARP and NDP entries for it expire.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_datapath::Datapath;
use lb_group::ownership::LocalOwnership;
use lb_model::timers::LINGERING_HANDOVER_PERIOD;

use crate::runtime::paced_job::PacedJob;

/// Interval between scans of the flow table while the same VIPs linger.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The lingering VIPs of this node. A VIP lingers from the loss of its backends until a scan of the flow
/// table finds no connection to it.
#[derive(Default)]
pub(crate) struct LingeringVips {
    pub(crate) vips: BTreeSet<IpAddr>,
    /// The VIPs that have neither a usable backend nor a connection.
    idle_vips: BTreeSet<IpAddr>,
    /// The scan that returns the VIPs without connections.
    scan: PacedJob<BTreeSet<IpAddr>>,
}

impl LingeringVips {
    /// Updates the set of VIPs that have open connections but no usable backend. `without_backend`
    /// lists the VIPs without a usable backend, each with whether this node owns it, once owned it or
    /// never did.
    pub(crate) fn update(
        &mut self,
        without_backend: &[(IpAddr, LocalOwnership)],
        datapath: &Datapath,
    ) {
        self.record_vips_without_backend(without_backend, Instant::now());
        self.start_scan_if_due(datapath);
    }

    fn record_vips_without_backend(
        &mut self,
        without_backend: &[(IpAddr, LocalOwnership)],
        now: Instant,
    ) {
        let all: BTreeSet<IpAddr> = without_backend.iter().map(|(ip, _)| *ip).collect();
        self.vips.retain(|ip| all.contains(ip));
        self.idle_vips.retain(|ip| all.contains(ip));
        for &(ip, tenure) in without_backend {
            let was_just_owned = match tenure {
                LocalOwnership::Never => false,
                LocalOwnership::Current => true,
                LocalOwnership::EndedAt(time) => now < time + LINGERING_HANDOVER_PERIOD,
            };
            if was_just_owned && !self.idle_vips.contains(&ip) && self.vips.insert(ip) {
                self.scan.skip_pause();
            }
        }
    }

    fn record_idle_vips(&mut self, idle: BTreeSet<IpAddr>) {
        let ended = idle.into_iter().filter(|ip| self.vips.remove(ip));
        self.idle_vips.extend(ended);
    }

    /// Collects the result of the last scan, and starts the next one if it is due. Returns whether a VIP
    /// has ceased to linger. Call it on every tick.
    pub(crate) fn remove_idle_vips(&mut self, datapath: &Datapath) -> bool {
        let count_before = self.vips.len();
        match self.scan.take_result() {
            None => {}
            Some(Ok(idle)) => self.record_idle_vips(idle),
            Some(Err(error)) => tracing::warn!(
                "looking for connections to addresses without a backend failed, and will be tried again: {error}"
            ),
        }
        self.start_scan_if_due(datapath);
        self.vips.len() < count_before
    }

    fn start_scan_if_due(&mut self, datapath: &Datapath) {
        if !self.vips.is_empty() && self.scan.is_due(SCAN_INTERVAL) {
            let (flows, vips) = (datapath.flows().open_flow_reader(), self.vips.clone());
            self.scan
                .start(move || flows.select_vips_without_connections(vips));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::VIP;

    #[test]
    fn a_vip_lingers_on_its_present_or_recent_owner() {
        let start = Instant::now();
        let lingers = |ownership, elapsed| {
            let mut lingering = LingeringVips::default();
            lingering.record_vips_without_backend(&[(VIP, ownership)], start + elapsed);
            lingering.vips.contains(&VIP)
        };
        assert!(lingers(LocalOwnership::Current, LINGERING_HANDOVER_PERIOD));
        assert!(lingers(
            LocalOwnership::EndedAt(start),
            LINGERING_HANDOVER_PERIOD / 2
        ));
        assert!(!lingers(
            LocalOwnership::EndedAt(start),
            LINGERING_HANDOVER_PERIOD
        ));
        assert!(!lingers(LocalOwnership::Never, Duration::ZERO));
    }

    #[test]
    fn an_idle_vip_lingers_again_only_after_it_has_had_a_backend() {
        let (owned, now) = ([(VIP, LocalOwnership::Current)], Instant::now());
        let mut lingering = LingeringVips::default();
        lingering.record_vips_without_backend(&owned, now);
        lingering.record_idle_vips([VIP].into());
        lingering.record_vips_without_backend(&owned, now);
        assert!(lingering.vips.is_empty());
        lingering.record_vips_without_backend(&[], now);
        lingering.record_vips_without_backend(&owned, now);
        assert!(lingering.vips.contains(&VIP));
    }
}

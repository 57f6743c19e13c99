//! Tracks the VIPs that no node announces, with the reasons.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::election::{self, ElectionContext, VipGroup};

/// Time for which a VIP may have no owner before that is reported. Short gaps are normal while
/// nodes and pods restart.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// Time for which a floating address may have no owner before that is reported. It is short, because
/// clients have already failed for as long as the address's checks took to fail.
const FLOATING_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The VIPs that no node announces, each with the time from which it is reported and a message
/// that explains why.
#[derive(Debug, Default)]
pub(crate) struct UnannouncedVips(BTreeMap<IpAddr, (Instant, String)>);

impl UnannouncedVips {
    /// Updates the set from an election round, in which `owners` has the VIPs that got an owner. A
    /// VIP that is advertised only by BGP needs no owner and is skipped.
    pub(crate) fn update_from_election(
        &mut self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        owners: &BTreeMap<IpAddr, String>,
        context: &ElectionContext<'_>,
        has_bgp_advertisement: impl Fn(IpAddr) -> bool,
    ) {
        let mut current = BTreeMap::new();
        let ownerless = vip_groups.iter().filter(|(ip, group)| {
            let is_bgp_only = group.announce_scope.is_empty() && has_bgp_advertisement(**ip);
            let is_configured = group.is_floating || !group.service_names.is_empty();
            !owners.contains_key(ip) && is_configured && !is_bgp_only
        });
        for (&ip, group) in ownerless {
            let Some(reason) = election::elect_vip_owner(group, context).explain_no_owner() else {
                continue;
            };
            let services: Vec<&str> = group
                .service_names
                .iter()
                .map(|name| name.0.as_str())
                .collect();
            let subject = match group.is_floating {
                true => format!("the floating address {ip}"),
                false => format!("{ip} of {}", services.join(", ")),
            };
            let delay = match group.is_floating {
                true => FLOATING_REPORT_DELAY,
                false => REPORT_DELAY,
            };
            let due_at = self
                .0
                .get(&ip)
                .map_or(Instant::now() + delay, |entry| entry.0);
            current.insert(
                ip,
                (due_at, format!("no node announces {subject}: {reason}")),
            );
        }
        self.0 = current;
    }

    /// Returns the VIPs that have had no owner for too long, each with its message.
    pub(crate) fn vips_unannounced_for_too_long(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let entries = self.0.iter();
        let overdue = entries.filter(|(_, (due_at, _))| Instant::now() >= *due_at);
        overdue.map(|(ip, (_, reason))| (*ip, reason.as_str()))
    }
}

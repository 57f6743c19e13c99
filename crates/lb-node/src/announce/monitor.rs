//! Detects within half a second that another host has stopped answering ARP or NDP for an address.
//!
//! MetalLB's speaker sends nothing when it stops, so it must be polled. While it answers, the
//! probes are unicast, which keeps them away from the rest of the LAN.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lb_model::{AddressOwnerChange, Mac};
use tokio::time::{Instant, sleep_until};

use super::{discovery::NeighbourProtocol, prober::ArpNdpProber, supervisor::check_announceable};
use crate::net::Link;

/// The time between two probes for an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The time without a reply after which the host that had an address is assumed to have given it up.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(400);

/// Polls other hosts by ARP or NDP, to detect when they stop answering for an address.
#[derive(Default)]
pub struct AddressOwnerMonitor {
    monitored_addresses: BTreeMap<IpAddr, MonitoredAddress>,
    probers: BTreeMap<(u32, NeighbourProtocol), ArpNdpProber>,
    own_macs: BTreeSet<Mac>,
    next_probe_at: Option<Instant>,
}

struct MonitoredAddress {
    owner_mac: Mac,
    /// The number of probes sent since the owner's last reply.
    unanswered_probe_count: u32,
    /// Whether another host has replied since the owner's last reply.
    other_host_replied: bool,
    timeout: Duration,
}

impl MonitoredAddress {
    const fn new(owner_mac: Mac) -> Self {
        Self {
            owner_mac,
            unanswered_probe_count: 0,
            other_host_replied: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl AddressOwnerMonitor {
    /// Sets the addresses to poll by ARP or NDP on `interfaces`. `owners` gives the MAC address of the
    /// host that answers for each. An address whose owner is unchanged keeps its count of unanswered
    /// probes.
    pub fn set_monitored_addresses(
        &mut self,
        owners: &BTreeMap<IpAddr, Mac>,
        interfaces: &BTreeSet<u32>,
        links: &BTreeMap<u32, Link>,
    ) {
        let targets = &mut self.monitored_addresses;
        targets.retain(|ip, target| owners.get(ip) == Some(&target.owner_mac));
        let mut needed = BTreeSet::new();
        for (&ip, &owner_mac) in owners {
            targets
                .entry(ip)
                .or_insert(MonitoredAddress::new(owner_mac));
            let usable = interfaces.iter().copied();
            let usable = usable.filter(|&index| check_announceable(links, index, ip).is_ok());
            needed.extend(usable.map(|index| (index, NeighbourProtocol::for_address(ip))));
        }
        self.probers.retain(|key, _| needed.contains(key));
        needed.retain(|key| !self.probers.contains_key(key));
        for (index, protocol) in needed {
            let Some(link) = links.get(&index) else {
                continue;
            };
            match ArpNdpProber::open(link, protocol) {
                Ok(prober) => drop(self.probers.insert((index, protocol), prober)),
                Err(error) => tracing::warn!("probing on {}: {error}", link.name),
            }
        }
        if !owners.is_empty() {
            self.own_macs = links.values().filter_map(|link| link.mac).collect();
        }
    }

    /// Lets the owners of some addresses be silent for longer than usual. A timeout applies for as long
    /// as its address is monitored.
    pub fn extend_timeouts(&mut self, timeouts: &BTreeMap<IpAddr, Duration>) {
        for (ip, &timeout) in timeouts {
            if let Some(target) = self.monitored_addresses.get_mut(ip) {
                target.timeout = timeout;
            }
        }
    }

    /// Waits until the owners of some addresses stop answering, then returns those addresses and
    /// stops monitoring them. Probes are sent only while this future is polled. Cancel safe.
    pub async fn next_owner_changes(&mut self) -> BTreeMap<IpAddr, AddressOwnerChange> {
        if self.monitored_addresses.is_empty() {
            return std::future::pending().await;
        }
        loop {
            let next_round = self.next_probe_at.unwrap_or_else(Instant::now);
            let reply = tokio::select! {
                biased;
                () = sleep_until(next_round) => None,
                Some(reply) = receive_reply_from_any_prober(&self.probers) => Some(reply),
            };
            match reply {
                Some((_, Ok((sender, ip)))) => self.record_reply(sender, ip),
                Some((key, Err(error))) => {
                    // The link is down or gone. The next `set_monitored_addresses` opens it again if it can.
                    tracing::debug!(%error, "reading replies to probes");
                    self.probers.remove(&key);
                }
                None => {
                    let owner_changes = self.remove_addresses_with_timed_out_owner();
                    self.send_probe_round();
                    if !owner_changes.is_empty() {
                        return owner_changes;
                    }
                }
            }
        }
    }

    fn record_reply(&mut self, sender: Mac, ip: IpAddr) {
        match self.monitored_addresses.get_mut(&ip) {
            Some(target) if target.owner_mac == sender => {
                (target.unanswered_probe_count, target.other_host_replied) = (0, false);
            }
            Some(target) => target.other_host_replied |= !self.own_macs.contains(&sender),
            None => {}
        }
    }

    fn remove_addresses_with_timed_out_owner(&mut self) -> BTreeMap<IpAddr, AddressOwnerChange> {
        let has_timed_out = |_: &IpAddr, target: &mut MonitoredAddress| {
            target.unanswered_probe_count * PROBE_INTERVAL >= target.timeout
        };
        let timed_out = self.monitored_addresses.extract_if(.., has_timed_out);
        timed_out
            .map(|(ip, target)| match target.other_host_replied {
                true => (ip, AddressOwnerChange::Moved),
                false => (ip, AddressOwnerChange::Released),
            })
            .collect()
    }

    fn send_probe_round(&mut self) {
        // Counted from now: a stall of this process must not use up several rounds at once.
        self.next_probe_at = Some(Instant::now() + PROBE_INTERVAL);
        for (&ip, target) in &mut self.monitored_addresses {
            let unicast = (target.unanswered_probe_count == 0).then_some(target.owner_mac);
            target.unanswered_probe_count += 1;
            let probers = self.probers.iter();
            for (_, prober) in
                probers.filter(|((_, protocol), _)| *protocol == NeighbourProtocol::for_address(ip))
            {
                if let Err(error) = prober.send_probe(ip, unicast) {
                    tracing::debug!(%error, %ip, "sending a probe");
                }
            }
        }
    }
}

/// Waits for a reply on any socket. Returns `None` if there is no socket.
async fn receive_reply_from_any_prober<K: Copy>(
    probers: &BTreeMap<K, ArpNdpProber>,
) -> Option<(K, io::Result<(Mac, IpAddr)>)> {
    let mut replies = FuturesUnordered::new();
    for (&key, prober) in probers {
        replies.push(async move { (key, prober.receive_reply().await) });
    }
    replies.next().await
}

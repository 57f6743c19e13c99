//! Asks the LAN which hosts answer for an address: address conflict detection (RFC 5227) for IPv4, and
//! duplicate address detection messages (RFC 4862) for IPv6.
//!
//! A query ends with the first reply, and a poll when the replies stop. MetalLB's speaker sends nothing when
//! it stops, so it must be polled. While a host answers, its polls are unicast.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lb_model::{
    AddressOwnerChange, InterfacesByVip, Mac,
    timers::{CONFLICT_PROBE_INTERVAL, CONFLICT_PROBE_TIMEOUT, HOST_POLL_TIMEOUT},
};
use tokio::time::{Instant, sleep_until};

use super::{discovery::NeighbourProtocol, prober::ArpNdpProber, supervisor::check_announceable};
use crate::net::Link;

/// The number of queued frames after which a due probe waits no longer.
const MAX_REPLIES_BEFORE_TIMER: usize = 4096;

/// Sends ARP and NDP probes, with a deadline for each address.
#[derive(Default)]
pub struct AddressWatcher {
    targets: Targets,
    probers: BTreeMap<(u32, NeighbourProtocol), ArpNdpProber>,
    own_macs: BTreeSet<Mac>,
}

/// A result of the [`AddressWatcher`].
#[derive(Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The query has ended.
    QueryEnded(QueryReplies),
    /// The polled host has stopped answering for the address, and is polled no more.
    HostStopped(IpAddr, AddressOwnerChange),
}

/// The outcome of a query. An address that is in neither field is free.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct QueryReplies {
    /// The host that has answered for each address in use.
    pub responders: BTreeMap<IpAddr, Mac>,
    /// The silent addresses whose extended timeout has not expired. The next query continues it.
    pub undecided: BTreeSet<IpAddr>,
}

/// The watched addresses. It does no I/O.
#[derive(Default)]
struct Targets {
    /// The queries, and the polls with the MAC address of their host.
    by_address_and_host: BTreeMap<(IpAddr, Option<Mac>), Target>,
    running_query: Option<QueryReplies>,
    extended_timeouts: BTreeMap<IpAddr, Duration>,
    /// The rest of the timeout of each undecided address, and the time at which its last query has ended.
    remaining_timeouts: BTreeMap<IpAddr, (Duration, Instant)>,
}

struct Target {
    interfaces: BTreeSet<u32>,
    next_probe_at: Instant,
    /// The sum of the waits for unanswered probes. A stall of this process thus counts as only one of them.
    silence: Duration,
    timeout: Duration,
    /// Whether another host has replied since the polled one.
    has_other_host_replied: bool,
}

impl AddressWatcher {
    /// Asks for each of the `addresses` on its interfaces. Call it only after the previous query has ended.
    pub fn start_query(&mut self, addresses: InterfacesByVip, links: &BTreeMap<u32, Link>) {
        self.targets.start_query(addresses, Instant::now());
        self.sync_probers(links);
        self.send_due_probes(|target| target.silence.is_zero());
    }

    /// Sets the `hosts` to poll on `interfaces`, by address. An unchanged poll continues.
    pub fn set_polled_hosts(
        &mut self,
        hosts: &BTreeMap<IpAddr, Mac>,
        interfaces: &BTreeSet<u32>,
        links: &BTreeMap<u32, Link>,
    ) {
        self.targets
            .set_polled_hosts(hosts, interfaces, Instant::now());
        self.sync_probers(links);
    }

    /// Lets some addresses be silent for longer than usual, in their running polls and in the next queries.
    pub fn extend_timeouts(&mut self, timeouts: BTreeMap<IpAddr, Duration>) {
        self.targets.extend_timeouts(timeouts);
    }

    /// Waits until the query or a poll ends. Probes are repeated only while this future is polled. Cancel safe.
    pub async fn wait_for_events(&mut self) -> Vec<WatchEvent> {
        let mut reply_count = 0;
        loop {
            if let Some(replies) = self.targets.take_finished_query() {
                return vec![WatchEvent::QueryEnded(replies)];
            }
            let targets = self.targets.by_address_and_host.values();
            let Some(due_at) = targets.map(|target| target.next_probe_at).min() else {
                return std::future::pending().await;
            };
            let may_read = reply_count < MAX_REPLIES_BEFORE_TIMER || Instant::now() < due_at;
            // Replies come first, because they may have been queued while the caller was busy.
            let reply = tokio::select! {
                biased;
                Some(reply) = receive_reply_from_any_prober(&self.probers), if may_read => Some(reply),
                () = sleep_until(due_at) => None,
            };
            reply_count += 1;
            match reply {
                Some((_, Ok((sender, _)))) if self.own_macs.contains(&sender) => {}
                Some(((index, _), Ok((sender, ip)))) => {
                    self.targets.record_reply(index, sender, ip);
                }
                Some((key, Err(error))) => {
                    // The link is down or gone. The next change of the targets opens it again if it can.
                    tracing::debug!(%error, "reading replies to probes");
                    self.probers.remove(&key);
                }
                None => {
                    reply_count = 0;
                    let events = self.targets.remove_expired(due_at);
                    self.send_due_probes(|target| target.next_probe_at <= due_at);
                    if !events.is_empty() {
                        return events;
                    }
                }
            }
        }
    }

    /// Opens the sockets that the targets need, and closes the others.
    fn sync_probers(&mut self, links: &BTreeMap<u32, Link>) {
        let mut needed = BTreeSet::new();
        self.targets
            .by_address_and_host
            .retain(|&(ip, host), target| {
                target
                    .interfaces
                    .retain(|index| check_announceable(links, *index, ip).is_ok());
                needed.extend(
                    target
                        .interfaces
                        .iter()
                        .map(|index| (*index, NeighbourProtocol::for_address(ip))),
                );
                host.is_some() || !target.interfaces.is_empty()
            });
        let unused = Vec::from_iter(self.probers.extract_if(.., |key, _| !needed.contains(key)));
        if !unused.is_empty() {
            // Closing a packet socket waits for an RCU grace period.
            tokio::task::spawn_blocking(|| drop(unused));
        }
        if !needed.is_empty() {
            self.own_macs = links.values().filter_map(|link| link.mac).collect();
        }
        needed.retain(|key| !self.probers.contains_key(key));
        for (link, protocol) in needed
            .into_iter()
            .filter_map(|(index, protocol)| Some((links.get(&index)?, protocol)))
        {
            match ArpNdpProber::open(link, protocol) {
                Ok(prober) => drop(self.probers.insert((link.index, protocol), prober)),
                Err(error) => tracing::warn!("probing on {}: {error}", link.name),
            }
        }
    }

    fn send_due_probes(&mut self, is_selected: impl Fn(&Target) -> bool) {
        let now = Instant::now();
        let targets = self.targets.by_address_and_host.iter_mut();
        for (&(ip, host), target) in
            targets.filter(|(_, target)| target.next_probe_at <= now && is_selected(target))
        {
            let (unicast, protocol) = (
                host.filter(|_| target.silence.is_zero()),
                NeighbourProtocol::for_address(ip),
            );
            target.record_probe(now);
            for prober in target
                .interfaces
                .iter()
                .filter_map(|index| self.probers.get(&(*index, protocol)))
            {
                if let Err(error) = prober.send_probe(ip, unicast) {
                    tracing::debug!(%error, %ip, "sending a probe");
                }
            }
        }
    }
}

impl Target {
    const fn new(interfaces: BTreeSet<u32>, timeout: Duration, now: Instant) -> Self {
        Self {
            interfaces,
            next_probe_at: now,
            silence: Duration::ZERO,
            timeout,
            has_other_host_replied: false,
        }
    }

    fn record_probe(&mut self, now: Instant) {
        self.silence += CONFLICT_PROBE_INTERVAL;
        self.next_probe_at = now + CONFLICT_PROBE_INTERVAL;
    }
}

impl Targets {
    fn start_query(&mut self, addresses: InterfacesByVip, now: Instant) {
        self.running_query = Some(QueryReplies::default());
        let mut remaining = std::mem::take(&mut self.remaining_timeouts);
        remaining.retain(|_, (_, ended_at)| now < *ended_at + CONFLICT_PROBE_TIMEOUT);
        for (ip, interfaces) in addresses {
            let continued = remaining.get(&ip).map(|(timeout, _)| timeout);
            let timeout = *continued
                .or(self.extended_timeouts.get(&ip))
                .unwrap_or(&CONFLICT_PROBE_TIMEOUT);
            self.by_address_and_host
                .insert((ip, None), Target::new(interfaces, timeout, now));
        }
    }

    fn set_polled_hosts(
        &mut self,
        hosts: &BTreeMap<IpAddr, Mac>,
        interfaces: &BTreeSet<u32>,
        now: Instant,
    ) {
        let targets = &mut self.by_address_and_host;
        targets.retain(|(ip, host), _| host.is_none() || hosts.get(ip) == host.as_ref());
        for (&ip, &host) in hosts {
            let target = targets.entry((ip, Some(host))).or_insert(Target::new(
                BTreeSet::new(),
                HOST_POLL_TIMEOUT,
                now,
            ));
            target.interfaces.clone_from(interfaces);
        }
    }

    fn extend_timeouts(&mut self, timeouts: BTreeMap<IpAddr, Duration>) {
        for ((ip, _), target) in self
            .by_address_and_host
            .iter_mut()
            .filter(|((_, host), _)| host.is_some())
        {
            target.timeout = timeouts.get(ip).copied().unwrap_or(target.timeout);
        }

        self.extended_timeouts = timeouts;
    }

    fn record_reply(&mut self, ifindex: u32, sender: Mac, ip: IpAddr) {
        let targets = &mut self.by_address_and_host;
        if let Some(replies) = &mut self.running_query
            && targets
                .get(&(ip, None))
                .is_some_and(|target| target.interfaces.contains(&ifindex))
        {
            targets.remove(&(ip, None));
            replies.responders.insert(ip, sender);
        }
        for ((_, host), target) in targets
            .range_mut((ip, None)..)
            .take_while(|((other, _), _)| *other == ip)
        {
            target.has_other_host_replied = *host != Some(sender);
            if !target.has_other_host_replied {
                target.silence = Duration::ZERO;
                target.timeout = *self
                    .extended_timeouts
                    .get(&ip)
                    .unwrap_or(&HOST_POLL_TIMEOUT);
            }
        }
    }

    /// Removes the targets that have been silent for long enough at `now`, and returns the ends of polls.
    fn remove_expired(&mut self, now: Instant) -> Vec<WatchEvent> {
        let expired = self
            .by_address_and_host
            .extract_if(.., |(_, host), target| {
                // An extended timeout takes several queries, so that no other address waits for it.
                target.next_probe_at <= now
                    && target.silence >= host.map_or(CONFLICT_PROBE_TIMEOUT, |_| target.timeout)
            });
        let mut events = Vec::new();
        for ((ip, host), target) in expired {
            if host.is_some() {
                events.push(WatchEvent::HostStopped(
                    ip,
                    match target.has_other_host_replied {
                        true => AddressOwnerChange::Moved,
                        false => AddressOwnerChange::Released,
                    },
                ));
                continue;
            }
            if let Some(replies) = self
                .running_query
                .as_mut()
                .filter(|_| target.silence < target.timeout)
            {
                replies.undecided.insert(ip);
                self.remaining_timeouts
                    .insert(ip, (target.timeout.saturating_sub(target.silence), now));
            }
        }
        events
    }

    fn take_finished_query(&mut self) -> Option<QueryReplies> {
        self.running_query.take_if(|_| {
            self.by_address_and_host
                .keys()
                .all(|(_, host)| host.is_some())
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: Mac = Mac([2; 6]);

    fn build_ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// Sends `count` probes for every target, and waits for the last one.
    fn leave_unanswered(targets: &mut Targets, count: usize) -> Vec<WatchEvent> {
        let now = Instant::now();
        for target in targets.by_address_and_host.values_mut() {
            (0..count).for_each(|_| target.record_probe(now));
        }
        targets.remove_expired(now + CONFLICT_PROBE_INTERVAL)
    }

    #[test]
    fn no_address_waits_for_the_extended_timeout_of_another() {
        let (mut targets, addresses @ [free, used, restarting]) =
            (Targets::default(), [1, 2, 3].map(build_ip));
        targets.extend_timeouts([(restarting, 3 * CONFLICT_PROBE_TIMEOUT)].into());
        for undecided in [vec![restarting], vec![restarting], vec![]] {
            targets.start_query(addresses.map(|ip| (ip, [7].into())).into(), Instant::now());
            targets.record_reply(7, HOST, used);
            targets.record_reply(8, HOST, free);
            leave_unanswered(&mut targets, 2);
            assert_eq!(targets.take_finished_query(), None);
            leave_unanswered(&mut targets, 1);
            let expected = QueryReplies {
                responders: [(used, HOST)].into(),
                undecided: BTreeSet::from_iter(undecided),
            };
            assert_eq!(targets.take_finished_query(), Some(expected));
        }
    }

    #[test]
    fn a_poll_has_its_usual_timeout_again_once_the_host_is_no_longer_busy_and_has_answered() {
        let (mut targets, ip) = (Targets::default(), build_ip(1));
        targets.set_polled_hosts(&[(ip, HOST)].into(), &[7].into(), Instant::now());
        targets.extend_timeouts([(ip, 2 * HOST_POLL_TIMEOUT)].into());
        targets.extend_timeouts(BTreeMap::new());
        assert_eq!(leave_unanswered(&mut targets, 4), []);
        targets.record_reply(7, HOST, ip);
        assert_eq!(leave_unanswered(&mut targets, 4).len(), 1);
    }

    #[test]
    fn a_poll_ends_after_four_unanswered_probes_and_tells_whether_another_host_answers() {
        let (mut targets, addresses @ [kept, moved, released, restarting]) =
            (Targets::default(), [1, 2, 3, 4].map(build_ip));
        targets.set_polled_hosts(
            &addresses.map(|ip| (ip, HOST)).into(),
            &[7].into(),
            Instant::now(),
        );
        targets.extend_timeouts([(restarting, 2 * HOST_POLL_TIMEOUT)].into());
        assert_eq!(leave_unanswered(&mut targets, 3), []);
        targets.record_reply(7, HOST, kept);
        targets.record_reply(7, Mac([4; 6]), moved);
        let expected = [
            WatchEvent::HostStopped(moved, AddressOwnerChange::Moved),
            WatchEvent::HostStopped(released, AddressOwnerChange::Released),
        ];
        assert_eq!(leave_unanswered(&mut targets, 1), expected);
    }
}

//! Watches a VIP with requests and with ARP while something happens to its owner.

use std::{
    net::SocketAddrV4,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use naru_lab::{ArpProber, Lab, SourcePorts, UdpProber};

/// The machine that sends requests, and keeps the VIP in its neighbour table.
pub(super) const CLIENT: &str = "client";
/// The machine that only sends ARP requests. On [`CLIENT`], their replies would speed up a failover.
pub(super) const ARP_CLIENT: &str = "newcomer";

const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
const ARP_INTERVAL: Duration = Duration::from_millis(20);
/// The time without a lost probe after which an outage has ended.
const CALM_TIME: Duration = Duration::from_secs(4);
/// The time for which a probe may still be in flight.
const ROUND_TRIP_ALLOWANCE: Duration = Duration::from_millis(300);
/// The time after an event at which an outage counts as endless.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(90);

/// The time for which a VIP has not answered requests and ARP during one event.
pub(super) struct Outage {
    /// The longest time between two answers to a client that knows the VIP's MAC address, or `u64::MAX`
    /// if answers never resumed.
    pub(super) longest_reply_gap_ms: u64,
    /// The total time in which a new client could not resolve the VIP.
    pub(super) time_without_arp_reply_ms: u64,
}

impl Outage {
    /// Runs `event`, and goes on watching `frontend` until it has served both clients for a while.
    pub(super) fn measure_during_event(
        lab: &Lab,
        frontend: SocketAddrV4,
        event: impl FnOnce() -> Result<()>,
    ) -> Result<Self> {
        let start = Instant::now();
        let ports = SourcePorts::NewPerProbe;
        let requests = UdpProber::start(
            lab.netns(CLIENT),
            frontend.into(),
            REQUEST_INTERVAL,
            ports,
            start,
        );
        let arp = ArpProber::start(lab, ARP_CLIENT, *frontend.ip(), ARP_INTERVAL, start)?;
        // The outage depends on the time since the last heartbeat, so the event must not be in phase with
        // the heartbeats.
        sleep(Duration::from_millis(500 + fastrand::u64(..1000)));
        let began_at = start.elapsed();
        event()?;
        let ended_at = start.elapsed();
        loop {
            sleep(Duration::from_millis(500));
            let now = start.elapsed();
            let lost_requests = requests
                .snapshot()
                .0
                .into_iter()
                .filter(|probe| probe.reply.is_none());
            let lost_arp = arp
                .snapshot()
                .0
                .into_iter()
                .filter(|probe| probe.replies.is_empty());
            let losses = lost_requests
                .map(|probe| probe.sent_at)
                .chain(lost_arp.map(|probe| probe.sent_at));
            let losses = losses.filter(|sent_at| *sent_at + ROUND_TRIP_ALLOWANCE < now);
            if now > losses.fold(ended_at, Duration::max) + CALM_TIME
                || now > ended_at + OUTAGE_TIMEOUT
            {
                break;
            }
        }
        let (arp, requests) = (arp.stop()?, requests.stop()?);
        let reply_gap = requests.longest_reply_gap(began_at);
        Ok(Self {
            longest_reply_gap_ms: reply_gap.map_or(u64::MAX, |gap| gap.as_millis() as u64),
            time_without_arp_reply_ms: arp
                .time_without_responder(began_at, ARP_INTERVAL)
                .as_millis() as u64,
        })
    }
}

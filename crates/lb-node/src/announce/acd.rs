//! Checks whether another host already has an address: address conflict detection (RFC 5227) for
//! IPv4, and duplicate address detection messages (RFC 4862) for IPv6.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use lb_model::{InterfacesByVip, Mac};
use tokio::{task::JoinSet, time::timeout};

use super::{discovery::NeighbourProtocol, prober::ArpNdpProber, supervisor::check_announceable};
use crate::net::Link;

/// The time without a reply after which an address is free. It covers several rounds of probes, because
/// a frame may be lost.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(300);
/// The time to wait for replies after each round of probes. The RFC waits for seconds, to allow for
/// slow links.
const ROUND_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends ARP or NDP probes for each of the `candidates` on its interfaces, to detect address conflicts.
/// Returns the addresses that another host answers for, each with that host's MAC address. An address
/// in `extended_timeouts` is probed for that long, unless a host answers.
pub async fn probe_for_conflicts(
    candidates: &InterfacesByVip,
    extended_timeouts: &BTreeMap<IpAddr, Duration>,
    links: &BTreeMap<u32, Link>,
) -> BTreeMap<IpAddr, Mac> {
    let own_macs: BTreeSet<Mac> = links.values().filter_map(|link| link.mac).collect();
    let interfaces: BTreeSet<u32> = candidates.values().flatten().copied().collect();
    let mut tasks = JoinSet::new();
    for link in interfaces.iter().filter_map(|index| links.get(index)) {
        let link_addresses = candidates.iter().filter(|(ip, ifindices)| {
            ifindices.contains(&link.index) && check_announceable(links, link.index, **ip).is_ok()
        });
        let (v4, v6): (BTreeMap<_, _>, _) = link_addresses
            .map(|(ip, _)| (*ip, *extended_timeouts.get(ip).unwrap_or(&DEFAULT_TIMEOUT)))
            .partition(|(ip, _)| ip.is_ipv4());
        for (protocol, timeouts) in [(NeighbourProtocol::Arp, v4), (NeighbourProtocol::Ndp, v6)] {
            tasks.spawn(probe_on_link(
                protocol,
                timeouts,
                link.clone(),
                own_macs.clone(),
            ));
        }
    }
    let mut conflicts = BTreeMap::new();
    while let Some(outcome) = tasks.join_next().await {
        match outcome {
            Ok(Ok(link_conflicts)) => conflicts.extend(link_conflicts),
            // Announcing would fail on this interface too, and the announcer reports the reason.
            Ok(Err(error)) => tracing::debug!(%error, "cannot probe for address conflicts"),
            Err(error) => tracing::error!(%error, "the address conflict probe task failed"),
        }
    }
    conflicts
}

async fn probe_on_link(
    protocol: NeighbourProtocol,
    timeouts: BTreeMap<IpAddr, Duration>,
    link: Link,
    own_macs: BTreeSet<Mac>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let mut conflicts = BTreeMap::new();
    let mut unanswered = timeouts.clone();
    if unanswered.is_empty() {
        return Ok(conflicts);
    }
    let prober = ArpNdpProber::open(&link, protocol)?;
    // The time is counted in rounds: a stall of this process must not use up several at once.
    let mut waited = Duration::ZERO;
    while !unanswered.is_empty() {
        for &ip in unanswered.keys() {
            prober.send_probe(ip, None)?;
        }
        let listen = async {
            while !unanswered.is_empty() {
                let (sender, ip) = prober.receive_reply().await?;
                if timeouts.contains_key(&ip) && !own_macs.contains(&sender) {
                    unanswered.remove(&ip);
                    conflicts.insert(ip, sender);
                }
            }
            Ok::<_, io::Error>(())
        };
        if let Ok(result) = timeout(ROUND_TIMEOUT, listen).await {
            result?;
        }
        waited += ROUND_TIMEOUT;
        unanswered.retain(|_, timeout| waited < *timeout);
    }
    Ok(conflicts)
}

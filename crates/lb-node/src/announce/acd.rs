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

/// The number of ARP or NDP conflict probes that are sent for each address. There are several because a
/// frame may be lost.
const PROBE_ROUNDS: usize = 3;
/// The time to wait for replies after each round of probes. The RFC waits for seconds, to allow for
/// slow links.
const ROUND_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends ARP or NDP probes for each of the `candidates` on its interfaces, to detect address conflicts.
/// Returns the addresses that another host answers for, each with that host's MAC address.
pub async fn probe_for_conflicts(
    candidates: &InterfacesByVip,
    links: &BTreeMap<u32, Link>,
) -> BTreeMap<IpAddr, Mac> {
    let own_macs: BTreeSet<Mac> = links.values().filter_map(|link| link.mac).collect();
    let interfaces: BTreeSet<u32> = candidates.values().flatten().copied().collect();
    let mut tasks = JoinSet::new();
    for link in interfaces.iter().filter_map(|index| links.get(index)) {
        let link_addresses = candidates.iter().filter(|(ip, ifindices)| {
            ifindices.contains(&link.index) && check_announceable(links, link.index, **ip).is_ok()
        });
        let link_addresses = link_addresses.map(|(ip, _)| *ip);
        let (v4, v6): (Vec<_>, Vec<_>) = link_addresses.partition(IpAddr::is_ipv4);
        for (protocol, addresses) in [(NeighbourProtocol::Arp, v4), (NeighbourProtocol::Ndp, v6)] {
            tasks.spawn(probe_on_link(
                protocol,
                addresses,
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
    addresses: Vec<IpAddr>,
    link: Link,
    own_macs: BTreeSet<Mac>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let mut conflicts = BTreeMap::new();
    if addresses.is_empty() {
        return Ok(conflicts);
    }
    let prober = ArpNdpProber::open(&link, protocol)?;
    for _ in 0..PROBE_ROUNDS {
        for vip in addresses.iter().filter(|ip| !conflicts.contains_key(*ip)) {
            prober.send_probe(*vip, None)?;
        }
        let listen = async {
            while conflicts.len() < addresses.len() {
                let (sender, ip) = prober.receive_reply().await?;
                if addresses.contains(&ip) && !own_macs.contains(&sender) {
                    conflicts.insert(ip, sender);
                }
            }
            Ok::<_, io::Error>(())
        };
        match timeout(ROUND_TIMEOUT, listen).await {
            Ok(Ok(())) => break,
            Ok(Err(error)) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(conflicts)
}

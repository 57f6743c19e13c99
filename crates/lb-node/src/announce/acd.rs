//! Whether a station has an address already: address conflict detection (RFC 5227), for IPv6 with the
//! messages of duplicate address detection (RFC 4862).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use tokio::{task::JoinSet, time::timeout};

use super::{Claims, discovery::Protocol, prober::Prober, supervisor::carries};
use crate::net::{Link, Mac};

/// How often each address is asked for: a frame may be lost.
const ROUNDS: usize = 3;
/// How long to listen after each round. The RFC takes seconds, for hosts on slow links.
const ROUND: Duration = Duration::from_millis(100);

/// Asks on these interfaces who has the addresses; gives the stations that answer.
pub async fn stations(asked: &Claims, links: &BTreeMap<u32, Link>) -> BTreeMap<IpAddr, Mac> {
    let own: BTreeSet<Mac> = links.values().filter_map(|link| link.mac).collect();
    let interfaces: BTreeSet<u32> = asked.values().flatten().copied().collect();
    let mut tasks = JoinSet::new();
    for link in interfaces.iter().filter_map(|index| links.get(index)) {
        let here = asked.iter().filter(|(ip, on)| {
            on.contains(&link.index) && carries(links, link.index, **ip).is_ok()
        });
        let here = here.map(|(ip, _)| *ip);
        let (v4, v6): (Vec<_>, Vec<_>) = here.partition(IpAddr::is_ipv4);
        for (protocol, asked) in [(Protocol::Arp, v4), (Protocol::Ndp, v6)] {
            tasks.spawn(on_link(protocol, asked, link.clone(), own.clone()));
        }
    }
    let mut found = BTreeMap::new();
    while let Some(outcome) = tasks.join_next().await {
        match outcome {
            Ok(Ok(stations)) => found.extend(stations),
            // Nor can anything be announced there; the announcer says why.
            Ok(Err(error)) => tracing::debug!(%error, "not asked who has an address"),
            Err(error) => tracing::error!(%error, "asking who has an address"),
        }
    }
    found
}

async fn on_link(
    protocol: Protocol,
    asked: Vec<IpAddr>,
    link: Link,
    own: BTreeSet<Mac>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let mut found = BTreeMap::new();
    if asked.is_empty() {
        return Ok(found);
    }
    let prober = Prober::open(&link, protocol)?;
    for _ in 0..ROUNDS {
        for vip in asked.iter().filter(|it| !found.contains_key(*it)) {
            prober.send_probe(*vip, None)?;
        }
        let listen = async {
            while found.len() < asked.len() {
                let (sender, ip) = prober.receive_reply().await?;
                if asked.contains(&ip) && !own.contains(&sender) {
                    found.insert(ip, sender);
                }
            }
            Ok::<_, io::Error>(())
        };
        match timeout(ROUND, listen).await {
            Ok(Ok(())) => break,
            Ok(Err(error)) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(found)
}

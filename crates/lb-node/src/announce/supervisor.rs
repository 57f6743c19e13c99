//! Keeps a speaker on every interface that something is claimed on and that can
//! carry it, through all that happens to interfaces.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    Claims, Shared,
    discovery::Protocol,
    speaker::Speaker,
    status::{AnnounceState, SkipReason},
};
use crate::net::{Changes, Events, Link, Mac, Network};

/// Before another try at what failed.
const RETRY: Duration = Duration::from_secs(1);

/// Runs until it is aborted.
pub(super) async fn run(shared: Arc<Shared>, net: Network, events: Events) {
    let mut claims = shared.claims.subscribe();
    let mut events = Some(events);
    let mut speakers = Speakers::default();
    loop {
        let wanted = claims.borrow_and_update().clone();
        let mut settled = events.is_some();
        match net.links().await {
            Ok(links) => {
                shared.table().note_links(&links);
                settled &= speakers.reconcile(&shared, &wanted, &links);
            }
            Err(error) => {
                tracing::warn!(%error, "the interfaces to announce on are unknown");
                settled = false;
            }
        }
        let retry = Instant::now() + RETRY;
        tokio::select! {
            Ok(()) = claims.changed() => {}
            () = next_link_change(&mut events) => {}
            () = speakers.ended(&shared) => {}
            () = sleep_until(retry), if !settled => {}
        }
        if events.is_none() {
            events = net.events().ok();
        }
    }
}

/// Returns when links changed, or when the subscription broke, which it then empties.
async fn next_link_change(events: &mut Option<Events>) {
    let Some(subscription) = events else {
        return std::future::pending().await;
    };
    loop {
        match subscription.next().await {
            Ok(Changes { links: true, .. }) => return,
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "notices of changed interfaces were lost");
                *events = None;
                return;
            }
        }
    }
}

/// Where something is claimed: on the interface of this index, by this protocol.
type Place = (u32, Protocol);

#[derive(Default)]
struct Speakers {
    running: BTreeMap<Place, Running>,
    tasks: JoinSet<io::Error>,
}

struct Running {
    carrier: Carrier,
    task: AbortHandle,
}

/// What a speaker was started for. With another one the neighbours are to be told
/// anew: they may sit behind another switch, or know another Ethernet address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Carrier {
    name: String,
    mac: Mac,
    carrier_changes: u32,
}

impl Speakers {
    /// Starts and stops speakers as links and claims ask for it. False where one
    /// could not be started that should be.
    fn reconcile(
        &mut self,
        shared: &Arc<Shared>,
        claims: &Claims,
        links: &BTreeMap<u32, Link>,
    ) -> bool {
        let wanted = claims.iter().flat_map(|(&vip, interfaces)| {
            let interfaces = interfaces.iter();
            interfaces.map(move |&index| (index, Protocol::of(vip)))
        });
        let wanted: BTreeSet<Place> = wanted.collect();
        let running: Vec<Place> = self.running.keys().copied().collect();
        for place in running.into_iter().filter(|it| !wanted.contains(it)) {
            self.stop(place);
        }
        shared.table().retain_states(&wanted);

        let mut settled = true;
        for place in wanted {
            let state = match usable(links, place) {
                Ok(carrier) => self.start(shared, place, carrier),
                Err(reason) => {
                    self.stop(place);
                    AnnounceState::Skipped(reason)
                }
            };
            settled &= !matches!(state, AnnounceState::Failed(_));
            note(shared, place, &state);
        }
        settled
    }

    fn start(&mut self, shared: &Arc<Shared>, place: Place, carrier: Carrier) -> AnnounceState {
        let running = self.running.get(&place);
        if running.is_some_and(|it| it.carrier == carrier) {
            return AnnounceState::Answering;
        }
        self.stop(place);
        let (shared, name) = (Arc::clone(shared), carrier.name.clone());
        match Speaker::open(shared, place, name, carrier.mac) {
            Ok(speaker) => {
                let task = self.tasks.spawn(speaker.run());
                self.running.insert(place, Running { carrier, task });
                AnnounceState::Answering
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                AnnounceState::Failed("no raw socket without CAP_NET_RAW; run as root".to_owned())
            }
            Err(error) => AnnounceState::Failed(format!("raw socket: {error}")),
        }
    }

    fn stop(&mut self, place: Place) {
        if let Some(running) = self.running.remove(&place) {
            running.task.abort();
        }
    }

    /// Returns when a speaker has ended by itself. Why the interface failed it, the
    /// next look at the interfaces tells.
    async fn ended(&mut self, shared: &Arc<Shared>) {
        loop {
            let (id, reason) = match self.tasks.join_next_with_id().await {
                None => return std::future::pending().await,
                Some(Ok((id, error))) => (id, error.to_string()),
                Some(Err(error)) => (error.id(), error.to_string()),
            };
            let mut running = self.running.iter();
            // One that was stopped is not in the table any more.
            if let Some((&place, _)) = running.find(|(_, it)| it.task.id() == id) {
                self.running.remove(&place);
                note(shared, place, &AnnounceState::Failed(reason));
                return;
            }
        }
    }
}

/// Whether an address can be claimed on that interface.
pub(super) fn carries(
    links: &BTreeMap<u32, Link>,
    index: u32,
    vip: IpAddr,
) -> Result<(), SkipReason> {
    usable(links, (index, Protocol::of(vip))).map(drop)
}

/// Whether the protocol can run on that interface.
fn usable(links: &BTreeMap<u32, Link>, (index, protocol): Place) -> Result<Carrier, SkipReason> {
    let link = links.get(&index).ok_or(SkipReason::Gone)?;
    if link.loopback {
        return Err(SkipReason::Loopback);
    }
    if let Some(master) = link.master {
        let name = links.get(&master).map(|link| link.name.clone());
        return Err(SkipReason::Enslaved(
            name.unwrap_or_else(|| format!("#{master}")),
        ));
    }
    if let Some(reason) = protocol.refuses(link) {
        return Err(reason);
    }
    let mac = link.mac.ok_or(SkipReason::NotEthernet)?;
    if !link.up {
        return Err(SkipReason::Down);
    }
    if !link.carrier {
        return Err(SkipReason::NoCarrier);
    }
    Ok(Carrier {
        name: link.name.clone(),
        mac,
        carrier_changes: link.carrier_changes,
    })
}

/// Notes and, where it is news, logs.
fn note(shared: &Shared, place: Place, state: &AnnounceState) {
    let mut table = shared.table();
    if !table.set_state(place, state) {
        return;
    }
    let (interface, protocol) = (table.name(place.0), place.1.name());
    match state {
        AnnounceState::Pending => {}
        AnnounceState::Answering => tracing::info!(interface, "answering {protocol}"),
        AnnounceState::Skipped(reason) => {
            tracing::info!(interface, %reason, "not answering {protocol}");
        }
        AnnounceState::Failed(error) => {
            tracing::warn!(interface, error, "not answering {protocol}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARP: Place = (2, Protocol::Arp);

    fn lan() -> Link {
        Link {
            index: 2,
            name: "eth0".to_owned(),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            up: true,
            carrier: true,
            carrier_changes: 2,
            broadcast: true,
            ..Link::default()
        }
    }

    fn check(link: Link) -> Result<Carrier, SkipReason> {
        let bridge = Link {
            index: 9,
            name: "br0".to_owned(),
            ..Link::default()
        };
        usable(&BTreeMap::from([(2, link), (9, bridge)]), ARP)
    }

    #[test]
    fn every_unusable_interface_has_its_reason() {
        assert!(check(lan()).is_ok());
        type Spoil = fn(&mut Link);
        let cases: [(Spoil, SkipReason); 7] = [
            (|l| l.up = false, SkipReason::Down),
            (|l| l.carrier = false, SkipReason::NoCarrier),
            (|l| l.loopback = true, SkipReason::Loopback),
            (|l| l.noarp = true, SkipReason::NoArp),
            (|l| l.broadcast = false, SkipReason::NoBroadcast),
            (|l| l.mac = None, SkipReason::NotEthernet),
            (
                |l| l.master = Some(9),
                SkipReason::Enslaved("br0".to_owned()),
            ),
        ];
        for (spoil, reason) in cases {
            let mut link = lan();
            spoil(&mut link);
            assert_eq!(check(link), Err(reason));
        }
        assert_eq!(usable(&BTreeMap::new(), ARP), Err(SkipReason::Gone));
    }

    #[test]
    fn a_flap_or_another_address_starts_anew() {
        let before = check(lan());
        let flapped = Link {
            carrier_changes: 4,
            ..lan()
        };
        let readdressed = Link {
            mac: Some(Mac([2, 0, 0, 0, 0, 2])),
            ..lan()
        };
        let resized = Link { mtu: 9000, ..lan() };
        assert_ne!(check(flapped), before);
        assert_ne!(check(readdressed), before);
        assert_eq!(check(resized), before);
    }
}

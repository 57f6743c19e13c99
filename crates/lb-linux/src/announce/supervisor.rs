//! Runs a speaker (a task that sends gratuitous ARP or NDP) on every usable interface that has VIPs
//! to announce, and starts and stops speakers as links change.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use lb_model::{InterfacesByVip, Mac};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    AnnouncerSharedState,
    discovery::NeighbourProtocol,
    speaker::InterfaceAnnouncer,
    status::{AnnounceState, SkipReason},
};
use crate::net::{ChangedLinks, Link, LinkCache, NetlinkClient, NetlinkEvents};

/// The delay before retrying after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts and stops the per-interface announcer tasks as the VIPs and links change, until this task
/// is aborted.
pub(super) async fn supervise_interface_announcers(
    shared: Arc<AnnouncerSharedState>,
    netlink: NetlinkClient,
    events: NetlinkEvents,
) {
    let mut claims = shared.vips_to_announce.subscribe();
    let mut events = Some(events);
    let mut speakers = InterfaceAnnouncers::default();
    let mut links = LinkCache::default();
    loop {
        let current_claims = claims.borrow_and_update().clone();
        let mut converged = events.is_some();
        match links.read(&netlink).await {
            Ok(links) => {
                shared.lock_status_table().update_links(links);
                converged &= speakers.reconcile(&shared, &current_claims, links);
            }
            Err(error) => {
                tracing::warn!(%error, "the interfaces to announce on are unknown");
                converged = false;
            }
        }
        let retry = Instant::now() + RETRY_INTERVAL;
        tokio::select! {
            Ok(()) = claims.changed() => {}
            changed = next_link_change(&mut events) => links.invalidate(changed),
            () = speakers.wait_for_failure(&shared) => {}
            () = sleep_until(retry), if !converged => {}
        }
        if events.is_none() {
            events = netlink.subscribe().ok();
            links.invalidate(ChangedLinks::All);
        }
    }
}

/// Waits until a link changes. If the subscription fails, sets `events` to `None` and returns.
async fn next_link_change(events: &mut Option<NetlinkEvents>) -> ChangedLinks {
    let Some(subscription) = events else {
        return std::future::pending().await;
    };
    loop {
        match subscription.next().await {
            Ok(changes) if !changes.links.is_empty() => return changes.links,
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "link change notifications were lost");
                *events = None;
                return ChangedLinks::All;
            }
        }
    }
}

/// Identifies an announcer task by its interface index and protocol (ARP or NDP).
type InterfaceAndProtocol = (u32, NeighbourProtocol);

#[derive(Default)]
struct InterfaceAnnouncers {
    running: BTreeMap<InterfaceAndProtocol, RunningAnnouncer>,
    tasks: JoinSet<io::Error>,
}

struct RunningAnnouncer {
    link_at_start: LinkFingerprint,
    task: AbortHandle,
}

/// The link properties that an announcer task was started with. If they change, the task restarts
/// and announces its VIPs again, because the link may lead to another switch or have another MAC
/// address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LinkFingerprint {
    name: String,
    mac: Mac,
    carrier_change_count: u32,
}

impl InterfaceAnnouncers {
    /// Starts and stops the per-interface announcer tasks to match the VIPs to announce and the
    /// current links. Returns `false` if a task failed to start.
    fn reconcile(
        &mut self,
        shared: &Arc<AnnouncerSharedState>,
        claims: &InterfacesByVip,
        links: &BTreeMap<u32, Link>,
    ) -> bool {
        let needed = claims.iter().flat_map(|(&vip, interfaces)| {
            let interfaces = interfaces.iter();
            interfaces.map(move |&index| (index, NeighbourProtocol::for_address(vip)))
        });
        let needed: BTreeSet<InterfaceAndProtocol> = needed.collect();
        let running: Vec<InterfaceAndProtocol> = self.running.keys().copied().collect();
        for key in running.into_iter().filter(|key| !needed.contains(key)) {
            self.stop(key);
        }
        shared.lock_status_table().retain_interface_states(&needed);

        let mut converged = true;
        for key in needed {
            let state = match check_link_supports_protocol(links, key) {
                Ok(link_identity) => self.ensure_running(shared, key, link_identity),
                Err(reason) => {
                    self.stop(key);
                    AnnounceState::Skipped(reason)
                }
            };
            converged &= !matches!(state, AnnounceState::Failed(_));
            record_announce_state(shared, key, &state);
        }
        converged
    }

    fn ensure_running(
        &mut self,
        shared: &Arc<AnnouncerSharedState>,
        key: InterfaceAndProtocol,
        link_identity: LinkFingerprint,
    ) -> AnnounceState {
        let running = self.running.get(&key);
        if running.is_some_and(|running| running.link_at_start == link_identity) {
            return AnnounceState::Answering;
        }
        self.stop(key);
        let (shared, name) = (Arc::clone(shared), link_identity.name.clone());
        match InterfaceAnnouncer::open(shared, key, name, link_identity.mac) {
            Ok(speaker) => {
                let task = self.tasks.spawn(speaker.run());
                self.running.insert(
                    key,
                    RunningAnnouncer {
                        link_at_start: link_identity,
                        task,
                    },
                );
                AnnounceState::Answering
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                AnnounceState::Failed("no raw socket without CAP_NET_RAW; run as root".to_owned())
            }
            Err(error) => AnnounceState::Failed(format!("raw socket: {error}")),
        }
    }

    fn stop(&mut self, key: InterfaceAndProtocol) {
        if let Some(running) = self.running.remove(&key) {
            running.task.abort();
        }
    }

    /// Waits until an interface's announcer task exits by itself, and records its error. The next
    /// reconciliation finds the cause in the link's state.
    async fn wait_for_failure(&mut self, shared: &Arc<AnnouncerSharedState>) {
        loop {
            let (id, reason) = match self.tasks.join_next_with_id().await {
                None => return std::future::pending().await,
                Some(Ok((id, error))) => (id, error.to_string()),
                Some(Err(error)) => (error.id(), error.to_string()),
            };
            let mut running = self.running.iter();
            // A speaker that was stopped on purpose is no longer in `running`.
            if let Some((&key, _)) = running.find(|(_, speaker)| speaker.task.id() == id) {
                self.running.remove(&key);
                record_announce_state(shared, key, &AnnounceState::Failed(reason));
                return;
            }
        }
    }
}

/// Checks whether `vip` can be announced on the interface, and returns the reason if not.
pub(super) fn check_announceable(
    links: &BTreeMap<u32, Link>,
    index: u32,
    vip: IpAddr,
) -> Result<(), SkipReason> {
    check_link_supports_protocol(links, (index, NeighbourProtocol::for_address(vip))).map(drop)
}

/// Checks whether ARP or NDP can run on the interface. Returns the link's name, MAC address and
/// carrier change count, or the reason why the protocol cannot run.
fn check_link_supports_protocol(
    links: &BTreeMap<u32, Link>,
    (index, protocol): InterfaceAndProtocol,
) -> Result<LinkFingerprint, SkipReason> {
    let link = links.get(&index).ok_or(SkipReason::NoSuchInterface)?;
    if link.loopback {
        return Err(SkipReason::Loopback);
    }
    if let Some(master) = link.master {
        let name = links.get(&master).map(|link| link.name.clone());
        return Err(SkipReason::Enslaved(
            name.unwrap_or_else(|| format!("#{master}")),
        ));
    }
    if let Some(reason) = protocol.unsupported_reason(link) {
        return Err(reason);
    }
    let mac = link.mac.ok_or(SkipReason::NotEthernet)?;
    if !link.up {
        return Err(SkipReason::Down);
    }
    if !link.carrier {
        return Err(SkipReason::NoCarrier);
    }
    Ok(LinkFingerprint {
        name: link.name.clone(),
        mac,
        carrier_change_count: link.carrier_changes,
    })
}

/// Records the announcement state of ARP or NDP on one interface, and logs it if it has changed.
fn record_announce_state(
    shared: &AnnouncerSharedState,
    key: InterfaceAndProtocol,
    state: &AnnounceState,
) {
    let mut table = shared.lock_status_table();
    if !table.set_interface_state(key, state) {
        return;
    }
    let (interface, protocol) = (table.interface_name(key.0), key.1.name());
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

    const ARP: InterfaceAndProtocol = (2, NeighbourProtocol::Arp);

    fn usable_link() -> Link {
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

    fn check_arp_on(link: Link) -> Result<LinkFingerprint, SkipReason> {
        let bridge = Link {
            index: 9,
            name: "br0".to_owned(),
            ..Link::default()
        };
        check_link_supports_protocol(&BTreeMap::from([(2, link), (9, bridge)]), ARP)
    }

    #[test]
    fn each_kind_of_unusable_interface_reports_why_vips_are_not_announced_on_it() {
        assert!(check_arp_on(usable_link()).is_ok());
        type BreakLink = fn(&mut Link);
        let cases: [(BreakLink, SkipReason); 7] = [
            (|link| link.up = false, SkipReason::Down),
            (|link| link.carrier = false, SkipReason::NoCarrier),
            (|link| link.loopback = true, SkipReason::Loopback),
            (|link| link.noarp = true, SkipReason::NoArp),
            (|link| link.broadcast = false, SkipReason::NoBroadcast),
            (|link| link.mac = None, SkipReason::NotEthernet),
            (
                |link| link.master = Some(9),
                SkipReason::Enslaved("br0".to_owned()),
            ),
        ];
        for (break_link, reason) in cases {
            let mut link = usable_link();
            break_link(&mut link);
            assert_eq!(check_arp_on(link), Err(reason));
        }
        assert_eq!(
            check_link_supports_protocol(&BTreeMap::new(), ARP),
            Err(SkipReason::NoSuchInterface)
        );
    }

    #[test]
    fn link_counts_as_changed_after_a_flap_or_new_mac_but_not_after_a_new_mtu() {
        let before = check_arp_on(usable_link());
        let flapped = Link {
            carrier_changes: 4,
            ..usable_link()
        };
        let readdressed = Link {
            mac: Some(Mac([2, 0, 0, 0, 0, 2])),
            ..usable_link()
        };
        let resized = Link {
            mtu: 9000,
            ..usable_link()
        };
        assert_ne!(check_arp_on(flapped), before);
        assert_ne!(check_arp_on(readdressed), before);
        assert_eq!(check_arp_on(resized), before);
    }
}

//! The speaker, a task that announces VIPs on one interface: it sends gratuitous ARP or NDP for new
//! VIPs, joins their multicast groups, and detects other hosts that use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use lb_model::{InterfacesByVip, Mac};
use tokio::time::{Instant, sleep_until};

use super::{
    AnnouncerSharedState,
    burst::AnnouncementBurst,
    discovery::{NeighbourProtocol, build_announcement},
    groups::MulticastGroups,
    ndp,
    socket::LinkSocket,
    status::VipAnnounceCounters,
};

/// The receive buffer size. An ARP frame has 42 bytes and an NDP frame few more. Longer frames are
/// truncated.
const FRAME_BUFFER_LEN: usize = 512;
/// The minimum time between conflict warnings for an address. Logging every frame would let the LAN
/// fill the disk.
const CONFLICT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A speaker: announces this node's VIPs by ARP or NDP on one interface, until its socket fails.
pub(super) struct InterfaceAnnouncer {
    ifindex: u32,
    interface_name: String,
    mac: Mac,
    protocol: NeighbourProtocol,
    socket: LinkSocket,
    shared_state: Arc<AnnouncerSharedState>,
    multicast_groups: MulticastGroups,
    announced_vips: BTreeMap<IpAddr, AnnouncedVipState>,
}

/// The announcement schedule and counters of one VIP on one interface.
struct AnnouncedVipState {
    counters: Arc<VipAnnounceCounters>,
    /// The value that the VIP's `reannounce_requests` counter had when the last series of announcements
    /// started. A different value means that a new series has been requested.
    reannounce_requests_handled: u64,
    announcement_schedule: AnnouncementBurst,
    conflict_last_logged_at: Option<Instant>,
}

impl InterfaceAnnouncer {
    /// Creates the announcer for one interface and opens its socket, which needs CAP_NET_RAW (see
    /// [`LinkSocket::open`]).
    pub(super) fn open(
        shared: Arc<AnnouncerSharedState>,
        (index, protocol): (u32, NeighbourProtocol),
        name: String,
        mac: Mac,
    ) -> io::Result<Self> {
        Ok(Self {
            socket: LinkSocket::open(&name, index, protocol.ether_type_and_filter())?,
            mac,
            protocol,
            ifindex: index,
            interface_name: name,
            shared_state: shared,
            multicast_groups: MulticastGroups::new(index),
            announced_vips: BTreeMap::new(),
        })
    }

    /// Announces all VIPs of this interface, and then runs until the socket fails, usually because
    /// the interface went down or was removed.
    pub(super) async fn run(mut self) -> io::Error {
        match self.run_event_loop().await {
            Err(error) => error,
        }
    }

    async fn run_event_loop(&mut self) -> Result<Infallible, io::Error> {
        let mut changes = self.shared_state.vips_to_announce.subscribe();
        let mut buffer = [0; FRAME_BUFFER_LEN];
        self.sync_announced_vips()?;
        loop {
            self.send_due_announcements()?;
            let due = self
                .announced_vips
                .values()
                .filter_map(|claim| claim.announcement_schedule.next_due())
                .min();
            tokio::select! {
                // Handle claim changes first, so that frames and timers see the latest claims.
                biased;
                Ok(()) = changes.changed() => self.sync_announced_vips()?,
                length = self.socket.receive(&mut buffer) => self.check_frame_for_address_conflict(&buffer[..length?]),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    /// Starts announcing the VIPs that were added to this interface, and stops announcing those
    /// that were removed.
    fn sync_announced_vips(&mut self) -> io::Result<()> {
        let claims = self.shared_state.vips_to_announce.borrow().clone();
        self.announced_vips
            .retain(|&vip, _| is_announced_on_interface(&claims, vip, self.ifindex));
        let local_vips = claims
            .iter()
            .filter(|(_, ifindices)| ifindices.contains(&self.ifindex));
        let local_vips = local_vips.map(|(vip, _)| *vip);
        let local_vips: Vec<IpAddr> = local_vips
            .filter(|vip| NeighbourProtocol::for_address(*vip) == self.protocol)
            .collect();
        // Join the groups before announcing, so that no solicitation is missed.
        self.sync_multicast_groups(&local_vips)?;
        for vip in local_vips {
            // Different counters mean that the address was released and claimed again in the
            // meantime.
            let counters = self
                .shared_state
                .lock_status_table()
                .get_or_create_counters(vip, self.ifindex);
            let reannouncements = counters.reannounce_requests.load(Relaxed);
            if let Some(existing) = self.announced_vips.get_mut(&vip)
                && Arc::ptr_eq(&existing.counters, &counters)
            {
                if existing.reannounce_requests_handled != reannouncements {
                    existing.reannounce_requests_handled = reannouncements;
                    existing.announcement_schedule = AnnouncementBurst::new(Instant::now());
                }
                continue;
            }
            tracing::info!(%vip, interface = self.interface_name, "announcing by {}", self.protocol.name());
            let claimed = AnnouncedVipState {
                counters,
                reannounce_requests_handled: reannouncements,
                announcement_schedule: AnnouncementBurst::new(Instant::now()),
                conflict_last_logged_at: None,
            };
            self.announced_vips.insert(vip, claimed);
        }
        Ok(())
    }

    /// Joins the solicited-node groups of `claimed`, the VIPs that this node answers for on the
    /// interface, and leaves all other groups. Several addresses can share a group.
    fn sync_multicast_groups(&mut self, claimed: &[IpAddr]) -> io::Result<()> {
        let groups = claimed.iter().filter_map(|vip| match vip {
            IpAddr::V4(_) => None,
            IpAddr::V6(vip) => Some(ndp::solicited_node_group(*vip)),
        });
        let groups: BTreeSet<_> = groups.collect();
        self.multicast_groups
            .set_memberships(&groups)
            .map_err(|error| {
                let text =
                    format!("joining a multicast group: {error}; is IPv6 off on the interface?");
                io::Error::new(error.kind(), text)
            })
    }

    fn send_due_announcements(&mut self) -> io::Result<()> {
        let now = Instant::now();
        // Hold the lock while sending, so that nothing is sent for an address after its release has
        // returned.
        let claims = self.shared_state.vips_to_announce.borrow();
        for (&vip, claimed) in &mut self.announced_vips {
            let is_due = claimed
                .announcement_schedule
                .next_due()
                .is_some_and(|due| due <= now);
            if !is_due || !is_announced_on_interface(&claims, vip, self.ifindex) {
                continue;
            }
            let is_router = self.shared_state.router_addresses.borrow().contains(&vip);
            let frames = build_announcement(self.mac, vip, is_router);
            match send_announcement(frames, &self.socket, &claimed.counters) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    claimed.announcement_schedule.schedule_retry(now);
                }
                result => {
                    result?;
                    claimed.announcement_schedule.schedule_next_announcement();
                }
            }
        }
        Ok(())
    }

    fn check_frame_for_address_conflict(&mut self, frame: &[u8]) {
        // Ignore frames from this host's other interfaces.
        if let Some((sender, vip)) = self.protocol.parse_sender(self.mac, frame)
            && !self
                .shared_state
                .lock_status_table()
                .own_macs
                .contains(&sender)
        {
            self.record_address_conflict_if_any(sender, vip);
        }
    }

    /// Records a conflict if this node announces `vip` and another host sent from it (RFC 5227,
    /// section 2.4). The conflict is counted and logged, but the address is not defended: two load
    /// balancers that defend the same address would flood the LAN.
    fn record_address_conflict_if_any(&mut self, sender: Mac, vip: IpAddr) {
        let Some(claimed) = self.announced_vips.get_mut(&vip) else {
            return;
        };
        self.shared_state
            .lock_status_table()
            .conflicting_mac_by_vip
            .insert(vip, sender);
        let conflicts = 1 + claimed.counters.address_conflicts.fetch_add(1, Relaxed);
        let now = Instant::now();
        if claimed
            .conflict_last_logged_at
            .is_none_or(|at| now - at >= CONFLICT_LOG_INTERVAL)
        {
            claimed.conflict_last_logged_at = Some(now);
            tracing::warn!(
                %vip,
                interface = self.interface_name,
                by = %sender,
                conflicts,
                "a second MAC address sends from an address that this node announces",
            );
        }
    }
}

fn is_announced_on_interface(claims: &InterfacesByVip, vip: IpAddr, index: u32) -> bool {
    claims
        .get(&vip)
        .is_some_and(|ifindices| ifindices.contains(&index))
}

/// Sends the gratuitous ARP frames or the unsolicited neighbour advertisement for a VIP once.
fn send_announcement(
    frames: Vec<Vec<u8>>,
    socket: &LinkSocket,
    counters: &VipAnnounceCounters,
) -> io::Result<()> {
    for frame in frames {
        socket.send(&frame)?;
        counters.gratuitous_sent.fetch_add(1, Relaxed);
    }
    Ok(())
}

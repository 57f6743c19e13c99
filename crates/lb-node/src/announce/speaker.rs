//! The speaker of one interface: announces newly claimed addresses, joins their multicast groups,
//! and detects other hosts that use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::{
    Claims, SharedState,
    burst::AnnouncementBurst,
    discovery::{NeighbourProtocol, build_announcement},
    groups::MulticastGroups,
    ndp,
    socket::LinkSocket,
    status::ClaimCounters,
};
use crate::net::Mac;

/// The receive buffer size. An ARP frame has 42 bytes and an NDP frame few more. Longer frames are
/// truncated.
const FRAME_BUFFER_LEN: usize = 512;
/// The minimum time between conflict warnings for an address. Logging every frame would let the LAN
/// fill the disk.
const CONFLICT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Announces the claimed addresses by ARP or NDP on one interface, until its socket fails.
pub(super) struct Speaker {
    ifindex: u32,
    interface_name: String,
    mac: Mac,
    protocol: NeighbourProtocol,
    socket: LinkSocket,
    shared: Arc<SharedState>,
    groups: MulticastGroups,
    claimed: BTreeMap<IpAddr, ClaimState>,
}

/// A speaker's state for one claimed address.
struct ClaimState {
    counters: Arc<ClaimCounters>,
    /// The value of the reannouncement counter when the last burst started.
    reannouncements_seen: u64,
    burst: AnnouncementBurst,
    last_conflict_log: Option<Instant>,
}

impl Speaker {
    /// Creates a speaker and opens its socket, which needs CAP_NET_RAW (see [`LinkSocket::open`]).
    pub(super) fn open(
        shared: Arc<SharedState>,
        (index, protocol): (u32, NeighbourProtocol),
        name: String,
        mac: Mac,
    ) -> io::Result<Self> {
        Ok(Self {
            socket: LinkSocket::open(&name, index, protocol.socket_params())?,
            mac,
            protocol,
            ifindex: index,
            interface_name: name,
            shared,
            groups: MulticastGroups::new(index),
            claimed: BTreeMap::new(),
        })
    }

    /// Announces all current claims, and then runs until the socket fails, usually because the
    /// interface went down or was removed.
    pub(super) async fn run(mut self) -> io::Error {
        match self.run_event_loop().await {
            Err(error) => error,
        }
    }

    async fn run_event_loop(&mut self) -> Result<Infallible, io::Error> {
        let mut changes = self.shared.claims.subscribe();
        let mut buffer = [0; FRAME_BUFFER_LEN];
        self.sync_claims()?;
        loop {
            self.send_due_announcements()?;
            let due = self
                .claimed
                .values()
                .filter_map(|claim| claim.burst.next_due())
                .min();
            tokio::select! {
                // Handle claim changes first, so that frames and timers see the latest claims.
                biased;
                Ok(()) = changes.changed() => self.sync_claims()?,
                length = self.socket.receive(&mut buffer) => self.on_frame(&buffer[..length?]),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    /// Starts announcing addresses that are newly claimed on this interface, and drops released
    /// ones.
    fn sync_claims(&mut self) -> io::Result<()> {
        let claims = self.shared.claims.borrow().clone();
        self.claimed
            .retain(|&vip, _| is_claimed(&claims, vip, self.ifindex));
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
                .shared
                .lock_status_table()
                .get_or_create_counters(vip, self.ifindex);
            let reannouncements = counters.reannouncements.load(Relaxed);
            if let Some(existing) = self.claimed.get_mut(&vip)
                && Arc::ptr_eq(&existing.counters, &counters)
            {
                if existing.reannouncements_seen != reannouncements {
                    existing.reannouncements_seen = reannouncements;
                    existing.burst = AnnouncementBurst::new(Instant::now());
                }
                continue;
            }
            tracing::info!(%vip, interface = self.interface_name, "announcing by {}", self.protocol.name());
            let claimed = ClaimState {
                counters,
                reannouncements_seen: reannouncements,
                burst: AnnouncementBurst::new(Instant::now()),
                last_conflict_log: None,
            };
            self.claimed.insert(vip, claimed);
        }
        Ok(())
    }

    /// Joins the solicited-node groups of the `claimed` addresses, and leaves all other groups.
    /// Several addresses can share a group.
    fn sync_multicast_groups(&mut self, claimed: &[IpAddr]) -> io::Result<()> {
        let groups = claimed.iter().filter_map(|vip| match vip {
            IpAddr::V4(_) => None,
            IpAddr::V6(vip) => Some(ndp::solicited_node_group(*vip)),
        });
        let groups: BTreeSet<_> = groups.collect();
        self.groups.sync(&groups).map_err(|error| {
            let text = format!("joining a multicast group: {error}; is IPv6 off on the interface?");
            io::Error::new(error.kind(), text)
        })
    }

    fn send_due_announcements(&mut self) -> io::Result<()> {
        let now = Instant::now();
        // Hold the lock while sending, so that nothing is sent for an address after its release has
        // returned.
        let claims = self.shared.claims.borrow();
        for (&vip, claimed) in &mut self.claimed {
            let is_due = claimed.burst.next_due().is_some_and(|due| due <= now);
            if !is_due || !is_claimed(&claims, vip, self.ifindex) {
                continue;
            }
            match send_announcement(self.mac, &self.socket, vip, &claimed.counters) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    claimed.burst.postpone(now);
                }
                result => {
                    result?;
                    claimed.burst.advance();
                }
            }
        }
        Ok(())
    }

    fn on_frame(&mut self, frame: &[u8]) {
        // Ignore frames from this host's other interfaces.
        if let Some((sender, vip)) = self.protocol.parse_sender(self.mac, frame)
            && !self.shared.lock_status_table().own_macs.contains(&sender)
        {
            self.check_conflict(sender, vip);
        }
    }

    /// Records a conflict if `vip` is claimed here and another host sent from it (RFC 5227, section
    /// 2.4). The conflict is counted and logged, but the address is not defended: two load
    /// balancers that defend the same address would flood the LAN.
    fn check_conflict(&mut self, sender: Mac, vip: IpAddr) {
        let Some(claimed) = self.claimed.get_mut(&vip) else {
            return;
        };
        self.shared
            .lock_status_table()
            .conflicts
            .insert(vip, sender);
        let conflicts = 1 + claimed.counters.conflicts.fetch_add(1, Relaxed);
        let now = Instant::now();
        if claimed
            .last_conflict_log
            .is_none_or(|at| now - at >= CONFLICT_LOG_INTERVAL)
        {
            claimed.last_conflict_log = Some(now);
            tracing::warn!(
                %vip,
                interface = self.interface_name,
                by = %sender,
                conflicts,
                "another host uses an address that is claimed here",
            );
        }
    }
}

fn is_claimed(claims: &Claims, vip: IpAddr, index: u32) -> bool {
    claims
        .get(&vip)
        .is_some_and(|ifindices| ifindices.contains(&index))
}

/// Sends one round of announcements for `vip`.
fn send_announcement(
    mac: Mac,
    socket: &LinkSocket,
    vip: IpAddr,
    counters: &ClaimCounters,
) -> io::Result<()> {
    for frame in build_announcement(mac, vip) {
        socket.send(&frame)?;
        counters.gratuitous_sent.fetch_add(1, Relaxed);
    }
    Ok(())
}

//! Runs the BGP session with one peer, and reconnects after each failure.
//!
//! Only an OPEN message carries the restart time of graceful restart, so a change of that time takes a
//! new session, during which the router keeps the routes. The time is shortened at once. It is extended
//! only when the agent stops, because a router that is slow to accept the session would lose the routes.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{anyhow, ensure};
use ipnet::IpNet;
use lb_common::Family;
use lb_model::{BgpPeerConfig, PeerAsn, RouteAttributes};
use netgauze_bgp_pkt::BgpMessage;
use tokio::{
    sync::watch,
    time::{sleep, sleep_until},
};

use super::{
    RoutesToAdvertise, SessionState,
    bfd::{BfdHopMode, BfdMonitor, BfdPeer, SessionHandle},
    counters::count_message,
    fsm::{SessionEnd, SessionFsm},
    lock_state,
    message::{self, SessionParams},
    neighbour::{self, MacAdvertiser},
    notification::{self, Notification},
    parse::{HEADER_LEN, PeerMessage, PeerOpen},
    transport::{self, Connection},
};

/// The interval at which a session that is down checks whether its source address has changed.
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delays before the first attempts to replace a session that this node has ended. A router refuses
/// connections for a moment after that, and may keep the routes for only 3 s.
const REOPEN_DELAYS: [Duration; 5] = [
    Duration::from_millis(200),
    Duration::from_millis(500),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(1),
];

/// The reason for which this node ends a working session.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlannedEnd {
    Shutdown,
    NewRestartTime,
}

/// The state of the task that maintains the session with one BGP peer. It is kept across reconnects.
struct PeerTask<'a> {
    peer: &'a BgpPeerConfig,
    routes_to_advertise: watch::Receiver<RoutesToAdvertise>,
    state: &'a Mutex<SessionState>,
    bfd_monitor: &'a BfdMonitor,
    /// The BFD session. It starts before BGP connects and continues while BGP is down, because a
    /// router may wait for it (RFC 5882 section 4.1).
    bfd_session: Option<SessionHandle>,
    /// The task that tells an unnumbered peer this node's MAC address.
    mac_advertiser: Option<MacAdvertiser>,
    /// The peer's address and this node's source address in the last connection attempt. The source
    /// address is `None` if there was no route to the peer.
    last_peer_and_source_address: Option<(SocketAddr, Option<IpAddr>)>,
    /// Whether the router waits for a session with a new restart time. A shutdown waits for it too.
    is_reopening: bool,
}

/// The routes that the peer has received on the current connection.
#[derive(Default)]
struct AdjRibOut {
    routes: BTreeMap<IpNet, RouteAttributes>,
    /// The session parameters with which the advertised routes were encoded. `None` until the initial
    /// routes are sent.
    params: Option<SessionParams>,
    /// Whether a ROUTE-REFRESH (RFC 2918) from the peer is pending, for IPv4 and for IPv6 in that
    /// order.
    route_refresh_pending_by_family: [bool; 2],
}

impl AdjRibOut {
    fn record_refresh_request(&mut self, families: [bool; 2]) {
        self.route_refresh_pending_by_family =
            [0, 1].map(|index| self.route_refresh_pending_by_family[index] || families[index]);
    }

    /// Removes from the Adj-RIB-Out those `desired` routes that must be advertised again, because the
    /// peer has requested a refresh or their next hop has changed. Routes that are no longer desired
    /// stay in it, so that the next UPDATE withdraws them.
    fn invalidate_routes_needing_resend(
        &mut self,
        desired: &BTreeMap<IpNet, RouteAttributes>,
        params: &SessionParams,
    ) {
        let route_refresh_pending_by_family =
            std::mem::take(&mut self.route_refresh_pending_by_family);
        let previous_params = self.params.unwrap_or(*params);
        self.routes.retain(|net, _| {
            let needs_resend = route_refresh_pending_by_family[usize::from(net.addr().is_ipv6())]
                || params.next_hop(net) != previous_params.next_hop(net);
            !(needs_resend && desired.contains_key(net))
        });
    }
}

/// Keeps a BGP session with the peer running, reconnecting after failures, until `routes_to_advertise`, the
/// channel that delivers the routes to advertise, is closed.
pub(super) async fn run_with_reconnect(
    peer: &BgpPeerConfig,
    routes_to_advertise: watch::Receiver<RoutesToAdvertise>,
    state: &Mutex<SessionState>,
    bfd_monitor: &BfdMonitor,
    replaces_session: bool,
) {
    let list_short_delays = |is_needed: bool| REOPEN_DELAYS.into_iter().filter(move |_| is_needed);
    let mut short_delays = list_short_delays(replaces_session);
    let shutdown = wait_for_shutdown(routes_to_advertise.clone());
    tokio::pin!(shutdown);
    let mut task = PeerTask {
        peer,
        routes_to_advertise,
        state,
        bfd_monitor,
        bfd_session: None,
        mac_advertiser: None,
        last_peer_and_source_address: None,
        is_reopening: false,
    };
    loop {
        let may_shut_down = !task.is_reopening;
        let connection = tokio::select! {
            connection = task.connect_to_peer() => connection,
            () = &mut shutdown, if may_shut_down => return,
        };
        match connection {
            Ok(mut connection) => match task.run_session(&mut connection).await {
                Ok(PlannedEnd::Shutdown) => {
                    // A NOTIFICATION would make a peer with graceful restart drop the routes.
                    let leaves_routes = peer.offers_graceful_restart()
                        && !task.routes_to_advertise.borrow().routes.is_empty();
                    let cease = Notification::new(notification::ADMINISTRATIVE_SHUTDOWN);
                    let cease = (!leaves_routes).then_some(cease);
                    return task.close_connection(connection, cease).await;
                }
                Ok(PlannedEnd::NewRestartTime) => {
                    let router = peer.display_address();
                    tracing::info!("reopening BGP with {router} to change the restart time");
                    task.close_connection(connection, None).await;
                    (task.is_reopening, short_delays) = (true, list_short_delays(true));
                }
                Err(end) => {
                    task.record_failure(end.reason);
                    task.close_connection(connection, end.notification).await;
                }
            },
            Err(error) => task.record_failure(format!("{error:#}")),
        }
        let short_delay = short_delays.next();
        task.is_reopening &= short_delay.is_some();
        let delay = short_delay.map_or(peer.connect_retry, |delay| delay.min(peer.connect_retry));
        let may_shut_down = !task.is_reopening;
        tokio::select! {
            () = task.wait_before_reconnecting(delay) => {}
            () = &mut shutdown, if may_shut_down => return,
        }
    }
}

/// Waits until the speaker closes the route channel, which requests a shutdown.
async fn wait_for_shutdown(mut routes_to_advertise: watch::Receiver<RoutesToAdvertise>) {
    while routes_to_advertise.changed().await.is_ok() {}
}

impl From<io::Error> for SessionEnd {
    fn from(error: io::Error) -> Self {
        Self::without_notification(error.to_string())
    }
}

impl From<anyhow::Error> for SessionEnd {
    fn from(error: anyhow::Error) -> Self {
        Self::without_notification(format!("{error:#}"))
    }
}

impl PeerTask<'_> {
    async fn connect_to_peer(&mut self) -> anyhow::Result<Connection> {
        let peer = self.peer;
        if let Some(vrf) = &peer.vrf {
            ensure!(
                self.routes_to_advertise.borrow().local_addresses.is_some(),
                "this node has no VRF {vrf}; add it, or correct the router's vrf"
            );
        }
        let mut address = peer.address;
        if let Some(interface) = &peer.interface {
            let (router, mac_advertiser) = neighbour::discover_router(interface).await?;
            address.set_ip(router.into());
            self.mac_advertiser = mac_advertiser;
        }
        let source = transport::select_source_address(peer, address);
        self.last_peer_and_source_address = Some((address, source));
        if let Some(source) = source {
            self.start_bfd_session(address.ip(), source)?;
        }
        let connection = tokio::select! {
            connection = Connection::connect_to_peer(peer, address) => connection?,
            source = wait_for_new_source_address(peer, self.last_peer_and_source_address) => {
                return Err(anyhow!("this node's address changed to {source}"));
            }
        };
        // With ECMP or policy routing, TCP can get another source address than the UDP probe.
        self.start_bfd_session(address.ip(), connection.local_ip)?;
        Ok(connection)
    }

    /// Waits for `delay`. Returns earlier if the BFD session comes up or this node's
    /// source address changes, because a new attempt is then likely to succeed.
    async fn wait_before_reconnecting(&mut self, delay: Duration) {
        let bfd_recovery = async {
            match &mut self.bfd_session {
                Some(bfd_session) => bfd_session.wait_until_newly_up().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            _ = wait_for_new_source_address(self.peer, self.last_peer_and_source_address) => {}
            () = bfd_recovery => {}
        }
    }

    /// Starts the BFD session between these addresses, if BFD is configured and it does not run yet.
    fn start_bfd_session(&mut self, peer_ip: IpAddr, local_ip: IpAddr) -> anyhow::Result<()> {
        let peer = self.peer;
        let bfd_peer = BfdPeer {
            device: peer.bind_device().cloned(),
            ip: peer_ip,
            local_ip,
        };
        let running = self.bfd_session.as_ref();
        let is_running = running.is_some_and(|session| *session.monitored_peer() == bfd_peer);
        let Some(mut profile) = peer.bfd.filter(|_| !is_running) else {
            return Ok(());
        };
        let is_shared_subnet =
            |network: &IpNet| network.addr() == local_ip && network.contains(&peer_ip);
        let is_on_link = self
            .routes_to_advertise
            .borrow()
            .host_networks
            .iter()
            .any(is_shared_subnet);
        let is_ibgp = [PeerAsn::Internal, PeerAsn::Number(peer.local_asn)].contains(&peer.asn);
        if is_on_link && !is_ibgp && !peer.multihop {
            // The router is a neighbour, so packets that have passed another router are forged.
            profile.minimum_ttl = u8::MAX;
        }
        // Routers differ in when they use multihop BFD: BIRD with every iBGP peer, FRRouting with a
        // distant one and with TTL security. The router's packets decide.
        let hop_modes: &[BfdHopMode] = match peer.interface {
            Some(_) => &[BfdHopMode::SingleHop],
            None => &[BfdHopMode::SingleHop, BfdHopMode::Multihop],
        };
        let started = self.bfd_monitor.start_session(bfd_peer, hop_modes, profile);
        let bfd_session = started.map_err(|error| anyhow!("cannot start BFD: {error}"))?;
        lock_state(self.state).bfd_status = Some(bfd_session.status_reader());
        self.bfd_session = Some(bfd_session);
        Ok(())
    }

    /// Runs a session on a new connection.
    async fn run_session(&mut self, connection: &mut Connection) -> Result<PlannedEnd, SessionEnd> {
        let (peer, local_ip) = (self.peer, connection.local_ip);
        let router_id =
            select_router_id(peer.router_id, local_ip, &self.routes_to_advertise.borrow());
        let restart_secs = self.routes_to_advertise.borrow().restart_secs;
        let open = message::build_open(peer, router_id, local_ip.is_ipv6(), restart_secs);
        self.send_message(connection, &open).await?;
        let mut fsm = SessionFsm::new(peer, router_id, Instant::now());
        let mut adj_rib_out = AdjRibOut::default();
        // The host's addresses can be older than the connection, so its source address counts as
        // removed only if it has been among them.
        let mut had_source_address = self.routes_to_advertise.borrow().has_host_address(local_ip);
        let mut needs_update = true;
        loop {
            if fsm.run_timers(Instant::now())? {
                self.send_message(connection, &BgpMessage::KeepAlive)
                    .await?;
            }
            if let Some(open) = fsm.peer_open_if_established().filter(|_| needs_update) {
                if adj_rib_out.params.is_none() {
                    self.record_established();
                }
                self.send_updates(connection, &open, &mut adj_rib_out)
                    .await?;
                (needs_update, self.is_reopening) = (false, false);
                if open.supports_graceful_restart && self.must_replace_restart_time(restart_secs) {
                    return Ok(PlannedEnd::NewRestartTime);
                }
            }
            let is_established = adj_rib_out.params.is_some();
            tokio::select! {
                biased;
                changed = self.routes_to_advertise.changed(), if !self.is_reopening => {
                    if changed.is_err() {
                        return Ok(PlannedEnd::Shutdown);
                    }
                    let has_source_address = self.routes_to_advertise.borrow().has_host_address(local_ip);
                    if had_source_address && !has_source_address {
                        // Without a NOTIFICATION, the router would keep the dead next hop until its
                        // hold timer expires.
                        connection.allow_nonlocal_source_address()?;
                        let reason = format!("this node no longer has the address {local_ip}");
                        return Err(SessionEnd::with_notification(notification::CONFIGURATION_CHANGE, reason));
                    }
                    (had_source_address, needs_update) = (has_source_address, true);
                }
                () = wait_for_bfd_failure(&mut self.bfd_session), if is_established => {
                    let notification = Notification::new(notification::BFD_DOWN);
                    return Err(SessionEnd {
                        notification: (!peer.offers_graceful_restart()).then_some(notification),
                        reason: "the BFD session with the router went down".to_owned(),
                    });
                }
                received = connection.receive_message() => {
                    let message = received?.map_err(|notification| SessionEnd {
                        reason: format!("the router sent an invalid message: {notification}"),
                        notification: Some(notification),
                    })?;
                    count_message(&mut lock_state(self.state).message_counts.received, message.message_type());
                    fsm.handle_message(&message, Instant::now())?;
                    if let PeerMessage::RouteRefresh(families) = message {
                        adj_rib_out.record_refresh_request(families);
                        needs_update = true;
                    }
                }
                () = sleep_until_deadline(fsm.next_deadline()) => {}
            }
        }
    }

    fn must_replace_restart_time(&self, offered_secs: Option<u16>) -> bool {
        let wanted = self.routes_to_advertise.borrow();
        match wanted.is_agent_stopping {
            true => wanted.restart_secs > offered_secs && !wanted.routes.is_empty(),
            false => wanted.restart_secs < offered_secs,
        }
    }

    /// Sends the UPDATE messages that give the peer the current routes.
    async fn send_updates(
        &self,
        connection: &mut Connection,
        open: &PeerOpen,
        adj_rib_out: &mut AdjRibOut,
    ) -> anyhow::Result<()> {
        let routes_to_advertise = self.routes_to_advertise.borrow().clone();
        let params =
            negotiate_session_params(self.peer, open, connection.local_ip, &routes_to_advertise);
        let mut desired = routes_to_advertise.routes;
        let omitted = desired.keys().filter(|net| params.next_hop(net).is_none());
        lock_state(self.state).omitted_families =
            omitted.map(|net| Family::of(net.addr())).collect();
        desired.retain(|net, attributes| {
            let fits = message::fits_into_update(attributes);
            if !fits {
                tracing::warn!(
                    "{net} has more communities than fit into a BGP message; remove some"
                );
            }
            fits && params.next_hop(net).is_some()
        });
        adj_rib_out.invalidate_routes_needing_resend(&desired, &params);
        let mut updates = message::build_updates(&adj_rib_out.routes, &desired, &params)?;
        if adj_rib_out.params.is_none() {
            updates.extend(message::build_end_of_rib(&params)?);
        }
        for update in &updates {
            self.send_message(connection, update).await?;
        }
        lock_state(self.state).advertised_routes = desired.len();
        (adj_rib_out.routes, adj_rib_out.params) = (desired, Some(params));
        Ok(())
    }

    async fn send_message(
        &self,
        connection: &mut Connection,
        message: &BgpMessage,
    ) -> anyhow::Result<()> {
        let bytes = message::encode_message(message)?;
        Ok(self.send_and_count_message(connection, &bytes).await?)
    }

    async fn send_and_count_message(
        &self,
        connection: &mut Connection,
        message: &[u8],
    ) -> io::Result<()> {
        connection.send_bytes(message).await?;
        let sent = &mut lock_state(self.state).message_counts.sent;
        count_message(sent, message[HEADER_LEN - 1]);
        Ok(())
    }

    /// Closes a connection, after a NOTIFICATION if one is given.
    async fn close_connection(
        &self,
        mut connection: Connection,
        notification: Option<Notification>,
    ) {
        let closing = async {
            if let Some(notification) = notification {
                let bytes = message::encode_notification(&notification);
                self.send_and_count_message(&mut connection, &bytes).await?;
            }
            connection.close_gracefully().await
        };
        // The connection has often failed already, for a reason that has been reported.
        if let Err(error) = closing.await {
            tracing::debug!("closing BGP with {}: {error}", self.peer.display_address());
        }
    }

    fn record_established(&mut self) {
        if let Some(bfd_session) = &mut self.bfd_session {
            bfd_session.ignore_past_failures();
        }
        let mut state = lock_state(self.state);
        (
            state.established,
            state.last_up_or_down_at,
            state.last_error,
        ) = (true, Instant::now(), None);
        tracing::info!("BGP with {} is established", self.peer.display_address());
    }

    fn record_failure(&self, reason: String) {
        let mut state = lock_state(self.state);
        if state.established || state.last_error.as_ref() != Some(&reason) {
            tracing::warn!("BGP with {}: {reason}", self.peer.display_address());
        }
        if state.established {
            state.last_up_or_down_at = Instant::now();
        }
        (state.established, state.advertised_routes, state.last_error) = (false, 0, Some(reason));
    }
}

/// Waits until the source address of the last connection attempt is not on this host and the route to
/// the peer has a different one. Returns the new source address.
///
/// `endpoints` holds the peer's address and the source address of that attempt. If it is `None`, this
/// function waits forever.
async fn wait_for_new_source_address(
    peer: &BgpPeerConfig,
    endpoints: Option<(SocketAddr, Option<IpAddr>)>,
) -> IpAddr {
    let Some((address, previous)) = endpoints else {
        return std::future::pending().await;
    };
    // With ECMP, the source address can differ from one lookup to the next.
    let is_gone = || previous.is_none_or(|previous| !transport::is_host_address(previous));
    loop {
        sleep(SOURCE_CHECK_INTERVAL).await;
        let source = transport::select_source_address(peer, address);
        if let Some(source) = source.filter(|source| Some(*source) != previous && is_gone()) {
            return source;
        }
    }
}

async fn wait_for_bfd_failure(bfd_session: &mut Option<SessionHandle>) {
    match bfd_session {
        Some(bfd_session) => bfd_session.wait_for_failure().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

fn select_router_id(
    configured: Option<Ipv4Addr>,
    local_ip: IpAddr,
    routes_to_advertise: &RoutesToAdvertise,
) -> Ipv4Addr {
    // Routers refuse the BGP identifier 0 (RFC 4271 section 6.2).
    let configured = configured.filter(|router_id| !router_id.is_unspecified());
    match (
        configured.or(routes_to_advertise.uplink_ipv4_address),
        local_ip,
    ) {
        (Some(router_id), _) | (None, IpAddr::V4(router_id)) => router_id,
        (None, IpAddr::V6(_)) => routes_to_advertise.fallback_router_id,
    }
}

fn negotiate_session_params(
    peer: &BgpPeerConfig,
    open: &PeerOpen,
    local_ip: IpAddr,
    routes_to_advertise: &RoutesToAdvertise,
) -> SessionParams {
    let local_addresses = || routes_to_advertise.local_addresses.iter().flatten();
    let interface = local_addresses().find(|(_, ip)| *ip == local_ip);
    let interface = interface.map(|(index, _)| *index);
    let next_hop = |ipv6: bool| {
        if !open.accepts_unicast_by_family[usize::from(ipv6)] {
            None
        } else if local_ip.is_ipv6() == ipv6 {
            Some(local_ip)
        } else if peer.advertise_only_session_family {
            None
        } else if peer.interface.is_some() {
            // An unnumbered link may have no IPv4 address, so use the IPv6 address (RFC 8950).
            open.accepts_ipv6_next_hop_for_ipv4.then_some(local_ip)
        } else {
            let other_family_address = local_addresses().find(|(index, ip)| {
                ip.is_ipv6() == ipv6 && interface.is_none_or(|ifindex| ifindex == *index)
            });
            other_family_address.map(|(_, ip)| *ip)
        }
    };
    SessionParams {
        is_ibgp: open.asn == peer.local_asn,
        local_asn: peer.local_asn,
        supports_four_octet_asn: open.supports_four_octet_asn,
        next_hop_by_family: [next_hop(false), next_hop(true)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 101);

    #[test]
    fn a_route_that_ends_just_after_a_refresh_request_is_withdrawn() {
        let build_routes = |nets: &[&str]| -> BTreeMap<IpNet, RouteAttributes> {
            let nets = nets.iter().map(|net| net.parse().unwrap());
            nets.map(|net| (net, RouteAttributes::default())).collect()
        };
        let (ended, kept, ipv6) = ("10.99.7.1/32", "10.99.7.2/32", "fd00::1/128");
        let params = SessionParams {
            is_ibgp: false,
            local_asn: 64_512,
            supports_four_octet_asn: true,
            next_hop_by_family: [Some(NODE.into()), "fd00::101".parse().ok()],
        };
        let mut adj_rib_out = AdjRibOut {
            routes: build_routes(&[ended, kept, ipv6]),
            params: Some(params),
            ..AdjRibOut::default()
        };
        let desired = build_routes(&[kept, ipv6]);
        adj_rib_out.record_refresh_request([true, false]);
        adj_rib_out.invalidate_routes_needing_resend(&desired, &params);
        assert_eq!(adj_rib_out.routes, build_routes(&[ended, ipv6]));
        assert_eq!(adj_rib_out.route_refresh_pending_by_family, [false; 2]);
    }

    #[test]
    fn a_configured_router_id_of_zero_counts_as_not_set() {
        let routes_to_advertise = RoutesToAdvertise {
            routes: BTreeMap::new(),
            restart_secs: None,
            is_agent_stopping: false,
            uplink_ipv4_address: Some(NODE),
            fallback_router_id: Ipv4Addr::new(1, 2, 3, 4),
            host_networks: Vec::new(),
            local_addresses: None,
        };
        let other = Ipv4Addr::new(10, 9, 8, 7);
        for (configured, expected) in [(Ipv4Addr::UNSPECIFIED, NODE), (other, other)] {
            assert_eq!(
                select_router_id(Some(configured), NODE.into(), &routes_to_advertise),
                expected
            );
        }
    }
}

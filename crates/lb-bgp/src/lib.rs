//! A BGP speaker (RFC 4271) that advertises the VIPs that this node serves. Routes received from peers
//! are ignored. Each session runs in its own task and gets its routes through a channel.
//!
//! OPEN and UPDATE messages are encoded by `netgauze-bgp-pkt`. That project's parser rejects address
//! families that it does not know, and its speaker has no API to advertise routes. This crate
//! therefore has its own parser and its own speaker, which only opens outgoing connections.
//!
//! The alternative `zettabgp` panics on truncated attributes, and no crate implements BFD.
//!
//! The caller decides which routes to advertise: this crate must not know services, elections or the maps.
#![forbid(unsafe_code)]

pub mod bfd;
mod counters;
mod fsm;
mod message;
mod neighbour;
mod notification;
mod parse;
mod session;
mod tcp_md5;
mod transport;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use ipnet::IpNet;
use lb_common::Family;
pub use lb_model::MessageCounts;
use lb_model::{BgpPeerConfig, RouteAttributes, SessionStatus};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use self::bfd::{BfdMonitor, BfdStatusReader};
pub use self::{
    notification::Notification,
    parse::{PeerMessage, PeerOpen, parse_message},
};

/// Maximum time to wait for a session to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a stopping agent waits for its sessions, which may have to extend their restart time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(4);

/// The routes to advertise to one BGP peer, and the local addresses that the session needs to
/// advertise them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutesToAdvertise {
    /// The prefixes to advertise, each with its path attributes.
    pub routes: BTreeMap<IpNet, RouteAttributes>,
    /// The restart time of graceful restart (RFC 4724) that suits these routes, if it is offered.
    pub restart_secs: Option<u16>,
    /// Whether the agent stops, and leaves these routes to the next one.
    pub is_agent_stopping: bool,
    /// The IPv4 address of this node's uplink, which is its BGP identifier unless the peer's
    /// configuration sets one.
    pub uplink_ipv4_address: Option<Ipv4Addr>,
    /// The BGP identifier for an IPv6 session if the uplink has no IPv4 address.
    pub fallback_router_id: Ipv4Addr,
    /// All addresses of this node, each with the prefix length of its subnet.
    pub host_networks: Vec<IpNet>,
    /// This node's addresses in the peer's VRF, each with its interface index. They are the
    /// candidate next hops. `None` if the node has no such VRF.
    pub local_addresses: Option<Vec<(u32, IpAddr)>>,
}

impl RoutesToAdvertise {
    fn has_host_address(&self, ip: IpAddr) -> bool {
        let mut networks = self.host_networks.iter();
        networks.any(|network| network.addr() == ip)
    }
}

/// Manages all BGP sessions of this node.
#[derive(Debug, Default)]
pub struct Speaker {
    bfd_monitor: BfdMonitor,
    sessions: BTreeMap<String, SessionTask>,
}

#[derive(Debug)]
struct SessionTask {
    peer: BgpPeerConfig,
    routes_sender: watch::Sender<RoutesToAdvertise>,
    state: Arc<Mutex<SessionState>>,
    task: JoinHandle<()>,
}

/// The state that a session's task shares with the speaker for status reports.
#[derive(Debug)]
struct SessionState {
    established: bool,
    last_up_or_down_at: Instant,
    advertised_routes: usize,
    /// The families whose routes the session cannot carry, because the peer has not negotiated them or this
    /// node has no next hop for them.
    omitted_families: BTreeSet<Family>,
    last_error: Option<String>,
    message_counts: MessageCounts,
    /// The status of the BFD session. `None` until the addresses for one are known.
    bfd_status: Option<BfdStatusReader>,
}

impl Speaker {
    /// Starts, restarts and stops sessions to match the `desired` peers, and passes each session
    /// the routes to advertise.
    pub fn sync_sessions(&mut self, desired: BTreeMap<String, (BgpPeerConfig, RoutesToAdvertise)>) {
        let is_obsolete = |name: &String, session: &mut SessionTask| {
            desired
                .get(name)
                .is_none_or(|(peer, _)| *peer != session.peer)
        };
        let obsolete = self.sessions.extract_if(.., is_obsolete);
        let mut obsolete: Vec<SessionTask> = obsolete.map(|(_, session)| session).collect();
        for (name, (peer, routes_to_advertise)) in desired {
            // A renamed peer keeps its session. If both names have existed at once, the router has
            // refused the session of the new one.
            let is_renamed = |session: &mut SessionTask| {
                session.peer == peer && lock_state(&session.state).established
            };
            if let Some(session) = obsolete.extract_if(.., is_renamed).next() {
                self.sessions.insert(name.clone(), session);
            }
            if let Some(session) = self.sessions.get(&name) {
                session.routes_sender.send_if_modified(|current| {
                    let changed = *current != routes_to_advertise;
                    if changed {
                        *current = routes_to_advertise;
                    }
                    changed
                });
                continue;
            }
            // Let the old session end first, because the peer would refuse a second one.
            let has_same_router = |session: &mut SessionTask| {
                (session.peer.address, session.peer.bind_device())
                    == (peer.address, peer.bind_device())
            };
            let previous_task = obsolete
                .extract_if(.., has_same_router)
                .next()
                .map(SessionTask::shut_down);
            self.sessions.insert(
                name,
                SessionTask::spawn_session(
                    peer,
                    routes_to_advertise,
                    previous_task,
                    &self.bfd_monitor,
                ),
            );
        }
        for session in obsolete {
            // Withdraw the routes explicitly, because a peer with graceful restart would otherwise
            // keep them.
            session
                .routes_sender
                .send_modify(|routes_to_advertise| routes_to_advertise.routes.clear());
        }
    }

    /// Checks whether a session with the named peer is configured, whether or not it is
    /// established.
    pub fn has_session(&self, name: &str) -> bool {
        self.sessions.contains_key(name)
    }

    /// Returns the status of every session.
    pub fn list_session_statuses(&self) -> Vec<SessionStatus> {
        let sessions = self.sessions.iter();
        let status = sessions.map(|(name, session)| {
            let state = lock_state(&session.state);
            SessionStatus {
                name: name.clone(),
                peer_address: session.peer.display_address(),
                vrf: session.peer.vrf.clone(),
                established: state.established,
                state_age_secs: state.last_up_or_down_at.elapsed().as_secs(),
                advertised_routes: state.advertised_routes,
                last_error: state.last_error.clone(),
                message_counts: state.message_counts,
                bfd: session.peer.bfd.map(|_| {
                    let reader = state.bfd_status.as_ref();
                    reader.map(BfdStatusReader::read_status).unwrap_or_default()
                }),
            }
        });
        status.collect()
    }

    /// Returns whether the session with `peer_name` is established but cannot advertise its routes of
    /// `family`, because the peer has not negotiated that family or this node has no next hop for it.
    pub fn omits_family(&self, peer_name: &str, family: Family) -> bool {
        self.sessions.get(peer_name).is_some_and(|session| {
            let state = lock_state(&session.state);
            state.established && state.omitted_families.contains(&family)
        })
    }

    /// Shuts down all sessions. Peers with graceful restart get no NOTIFICATION, so they keep the
    /// routes.
    pub async fn stop_sessions(&mut self) {
        let sessions = std::mem::take(&mut self.sessions).into_values();
        // A task that hangs is abandoned and ends with the process.
        let _ = timeout(EXIT_TIMEOUT, join_all(sessions.map(SessionTask::shut_down))).await;
    }
}

impl SessionTask {
    fn spawn_session(
        peer: BgpPeerConfig,
        routes_to_advertise: RoutesToAdvertise,
        previous_task: Option<JoinHandle<()>>,
        bfd_monitor: &BfdMonitor,
    ) -> Self {
        let (sender, receiver) = watch::channel(routes_to_advertise);
        let state = Arc::new(Mutex::new(SessionState {
            established: false,
            last_up_or_down_at: Instant::now(),
            advertised_routes: 0,
            omitted_families: BTreeSet::new(),
            last_error: None,
            message_counts: MessageCounts::default(),
            bfd_status: None,
        }));
        let (task_peer, task_state, bfd_monitor) =
            (peer.clone(), Arc::clone(&state), bfd_monitor.clone());
        let task = tokio::spawn(async move {
            let replaces_session = previous_task.is_some();
            if let Some(previous_task) = previous_task {
                let _ = timeout(SHUTDOWN_TIMEOUT, previous_task).await;
            }
            session::run_with_reconnect(
                &task_peer,
                receiver,
                &task_state,
                &bfd_monitor,
                replaces_session,
            )
            .await;
        });
        Self {
            peer,
            routes_sender: sender,
            state,
            task,
        }
    }

    /// Drops the route channel's sender, which makes the session shut down. Returns the task to
    /// wait for.
    fn shut_down(self) -> JoinHandle<()> {
        self.task
    }
}

fn lock_state(state: &Mutex<SessionState>) -> std::sync::MutexGuard<'_, SessionState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

//! The main loop of the gossip thread. It runs the protocol, publishes the agent's state, and passes
//! membership changes to the agent. It also renews the announce lease: the deadline until which the
//! kernel program answers ARP and NDP.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use lb_group::member::{MemberState, MembershipView};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use super::{
    options::{LiveSettings, MembershipError, Options},
    pace::FAST_INTERVAL,
    protocol::{BoundSocketAndMemberId, PeerMessage, Protocol},
    readiness::{AgentHeartbeatAndRequests, AnnounceReadiness, ElectionOverrides},
    socket::GossipCounters,
};

/// Interval between attempts to bind a new address, which may still be tentative.
const REBIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the gossip thread's main loop: its options, and the channels through which it talks to the
/// agent.
pub(super) struct GossipLoop {
    pub(super) options: Options,
    pub(super) counters: Arc<GossipCounters>,
    pub(super) view: watch::Sender<MembershipView>,
    pub(super) local_state: watch::Receiver<MemberState>,
    pub(super) settings: watch::Receiver<LiveSettings>,
    pub(super) agent_heartbeat_and_requests: watch::Receiver<AgentHeartbeatAndRequests>,
    pub(super) messages_from_peers: mpsc::Sender<PeerMessage>,
    pub(super) messages_to_peers: mpsc::Receiver<PeerMessage>,
    pub(super) renew_arp_ndp_lease: Box<dyn FnMut() + Send>,
}

impl GossipLoop {
    /// Runs the gossip protocol as the member `identity`, until the agent asks the thread to stop.
    /// `sleep_until` waits for a deadline, and must be cancel safe.
    pub(super) async fn run_until_stopped(
        mut self,
        identity: BoundSocketAndMemberId,
        mut sleep_until: impl AsyncFnMut(Instant) -> io::Result<()>,
    ) -> Result<(), MembershipError> {
        let mut readiness = AnnounceReadiness::new(self.options.rejoin_hold_down, Instant::now());
        let mut protocol = self.start_protocol(identity).await?;
        // `None` if the local state must be published again.
        let mut published_overrides = None;
        let mut stop_at = None;
        let mut next_rebind_at = Instant::now();
        loop {
            let now = Instant::now();
            let signals = *self.agent_heartbeat_and_requests.borrow_and_update();
            if readiness.apply_agent_heartbeat_and_requests(signals, now) {
                protocol.ping_all_peers(now);
            }
            let overrides = readiness.compute_election_overrides(now);
            let has_new_state = self.local_state.has_changed().unwrap_or(false);
            if published_overrides.replace(overrides) != Some(overrides) || has_new_state {
                protocol
                    .publish_local_state(&self.read_local_state(overrides))
                    .await;
            }
            protocol
                .handle_datagrams_and_timers(readiness.is_discovering_peers())
                .await?;
            self.publish_view_if_changed(&mut protocol, &mut readiness, now);
            if !signals.stop {
                readiness.renew_arp_ndp_lease_if_ready(&mut self.renew_arp_ndp_lease, now);
            // Keep running for two more rounds, which carry the final state.
            } else if *stop_at.get_or_insert(now + 2 * FAST_INTERVAL) <= now {
                return Ok(());
            }
            if readiness.compute_election_overrides(now) != overrides {
                continue;
            }
            let next_check = stop_at.unwrap_or_else(|| readiness.next_check_time(now));
            let deadline = protocol.next_deadline(now).min(next_check);
            tokio::select! {
                result = protocol.wait_for_activity() => result?,
                result = sleep_until(deadline) => result?,
                Ok(()) = self.agent_heartbeat_and_requests.changed() => {}
                Ok(()) = self.local_state.changed() => published_overrides = None,
                Some(message) = self.messages_to_peers.recv() => protocol.send_peer_message(message),
                Ok(()) = self.settings.changed() => {
                    protocol.apply_settings(self.settings.borrow().clone(), Instant::now());
                }
            }
            let address = self.settings.borrow().gossip_address;
            if address != protocol.local_address() && next_rebind_at <= now {
                // The address is part of a member's identity, so this node joins anew.
                match self.restart_protocol_at(address).await {
                    Ok(restarted) => {
                        protocol = restarted;
                        readiness.restart_peer_discovery(Instant::now());
                        published_overrides = None;
                    }
                    Err(error) => {
                        tracing::error!("{error}; trying again");
                        next_rebind_at = now + REBIND_RETRY_INTERVAL;
                    }
                }
            }
        }
    }

    async fn start_protocol(
        &mut self,
        identity: BoundSocketAndMemberId,
    ) -> Result<Protocol, MembershipError> {
        let settings = self.settings.borrow().clone();
        let (counters, inbox) = (Arc::clone(&self.counters), self.messages_from_peers.clone());
        Protocol::start_with_identity(identity, &self.options, settings, counters, inbox).await
    }

    async fn restart_protocol_at(
        &mut self,
        address: SocketAddr,
    ) -> Result<Protocol, MembershipError> {
        let identity = BoundSocketAndMemberId::bind_address(&self.options, address)?;
        self.start_protocol(identity).await
    }

    fn read_local_state(&mut self, overrides: ElectionOverrides) -> MemberState {
        let mut state = self.local_state.borrow_and_update().clone();
        overrides.apply_to(&mut state.vip_election_state);
        state
    }

    /// Sends the agent a new membership view if anything has changed. While this node is still
    /// discovering its peers, the agent keeps its last view, marked as not converged.
    fn publish_view_if_changed(
        &self,
        protocol: &mut Protocol,
        readiness: &mut AnnounceReadiness,
        now: Instant,
    ) {
        let has_listened = readiness
            .finish_peer_discovery_if_due(|| protocol.has_peers_of_unknown_liveness(), now);
        if readiness.is_discovering_peers() {
            self.view.send_if_modified(|view| {
                let was_converged = std::mem::take(&mut view.converged);
                view.sequence += u64::from(was_converged);
                was_converged
            });
            return;
        }
        if !(protocol.read_and_clear_view_changed() || has_listened) {
            return;
        }
        self.view.send_if_modified(|view| {
            let next = MembershipView {
                sequence: view.sequence,
                handled_peer_rediscovery_request_count: readiness.peer_rediscovery_request_count(),
                ..protocol.build_view(view)
            };
            let is_modified = has_listened || next != *view;
            *view = next;
            view.sequence += u64::from(is_modified);
            readiness.record_view(view.sequence, view.members.len() <= 1, now);
            is_modified
        });
    }
}

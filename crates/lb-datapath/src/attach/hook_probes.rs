//! Registers and evaluates hook probes: frames that the agent sends to check that packets reach its TC
//! programs. A random token identifies each probe, see [`lb_common::hook_probe`].

use lb_common::hook_probe::{
    HookProbeToken, MAX_PENDING_PROBES, SEEN_AT_EGRESS, SEEN_AT_INGRESS, SEEN_WITHOUT_TRAILER,
};

use super::tc::Direction;
use crate::{
    Datapath,
    error::{DatapathError, Result},
    maps::{flow_tables::random_secret, table},
};

/// The reply of another node's programs to a peer probe.
#[derive(Clone, Copy, Debug)]
pub struct PeerProbeReply {
    /// Whether the frame still had the [`lb_common::peer_probe::TRAILER`] of an on-link probe.
    pub has_trailer: bool,
}

impl Datapath {
    /// Registers and returns a random token for the payload of a probe packet. The TC programs record
    /// where they see it, until [`Self::finish_probe_and_find_missed_hook`].
    pub fn register_probe_packet_token(&mut self) -> Result<HookProbeToken> {
        let token = self
            .services
            .maps
            .agent_block
            .register_probe(random_secret());
        token.ok_or_else(|| {
            describe_probe_error(format!("{MAX_PENDING_PROBES} probes are under way"))
        })
    }

    /// Unregisters a probe's token. Returns the first TC hook, egress before ingress, at which Naru's
    /// program has not seen the probe, or `None` if both have.
    pub fn finish_probe_and_find_missed_hook(
        &mut self,
        token: HookProbeToken,
    ) -> Result<Option<Direction>> {
        let seen = self.remove_probe_and_read_seen_hooks(token)?;
        let hooks = [
            (SEEN_AT_EGRESS, Direction::Egress),
            (SEEN_AT_INGRESS, Direction::Ingress),
        ];
        let missed = hooks.into_iter().find(|(bit, _)| seen & bit == 0);
        Ok(missed.map(|(_, direction)| direction))
    }

    /// Unregisters the token of a probe that was sent to another node, and returns that node's reply if
    /// it has arrived.
    pub fn finish_peer_probe(&mut self, token: HookProbeToken) -> Result<Option<PeerProbeReply>> {
        let seen = self.remove_probe_and_read_seen_hooks(token)?;
        let has_trailer = seen & SEEN_WITHOUT_TRAILER == 0;
        Ok((seen & SEEN_AT_INGRESS != 0).then_some(PeerProbeReply { has_trailer }))
    }

    fn remove_probe_and_read_seen_hooks(&self, token: HookProbeToken) -> Result<u64> {
        let seen = self.services.maps.agent_block.remove_probe(token);
        seen.ok_or_else(|| describe_probe_error("the probe is not registered".to_owned()))
    }
}

const fn describe_probe_error(reason: String) -> DatapathError {
    let map = table::AGENT_BLOCK.name;
    DatapathError::Map { map, reason }
}

//! Registers the tokens of hook probes and reads their results, see [`lb_common::hook_probe`].

use lb_common::hook_probe::{SEEN_AT_EGRESS, SEEN_AT_INGRESS, Token};

use super::tc::Direction;
use crate::datapath::{Datapath, error::Result, maps::flow_tables::random_secret};

impl Datapath {
    /// Returns a new token that the TC programs recognise, until [`Self::finish_hook_probe`].
    pub fn start_hook_probe(&mut self) -> Result<Token> {
        let random = random_secret();
        let token = [random as u32, (random >> 32) as u32];
        self.maps.hook_probes.insert(token, 0)?;
        Ok(token)
    }

    /// Forgets a token, and returns the first hook that its probe has not reached.
    pub fn finish_hook_probe(&mut self, token: Token) -> Result<Option<Direction>> {
        let seen = self.take_probe_marks(token)?;
        let hooks = [
            (SEEN_AT_EGRESS, Direction::Egress),
            (SEEN_AT_INGRESS, Direction::Ingress),
        ];
        let missed = hooks.into_iter().find(|(bit, _)| seen & bit == 0);
        Ok(missed.map(|(_, direction)| direction))
    }

    /// Forgets a token, and returns whether the reply to its peer probe has arrived.
    pub fn finish_peer_probe(&mut self, token: Token) -> Result<bool> {
        Ok(self.take_probe_marks(token)? & SEEN_AT_INGRESS != 0)
    }

    fn take_probe_marks(&mut self, token: Token) -> Result<u32> {
        let probes = &self.maps.hook_probes;
        let seen = probes.add_map_name_to_error(probes.map.get(&token, 0))?;
        probes.remove(&token)?;
        Ok(seen)
    }
}

//! Notices that another node has had an address while this one kept it, as on the other side of a split LAN.
//!
//! That node's `--notify` program has then run last, and may have pointed a cloud's route to it. It can give the
//! address up before gossip shows its claim, so the nodes gossip how often they have gained each address.

use std::{collections::BTreeMap, net::IpAddr};

use super::inputs::OwnershipContext;

/// The gains of one address, by this node and by the others.
#[derive(Clone, Debug, Default)]
pub struct GainCounts {
    /// The number of times that this agent has gained the address.
    pub own: u64,
    /// The number of times that another node has gained and released the address while this one had it.
    pub outlasted: u64,
    /// The generation of each other node's agent, and the number of its gains.
    latest_by_node: BTreeMap<String, (u64, u64)>,
    has_unsettled_gain: bool,
}

impl GainCounts {
    /// Reads the other members' counts. `has_kept` says whether this node has had `ip` since the last call.
    pub(super) fn record_gains_of_members(
        &mut self,
        ip: IpAddr,
        has_kept: bool,
        situation: &OwnershipContext<'_>,
    ) {
        let mut is_held_elsewhere = !situation.list_announcing_members(ip).is_empty();
        for (name, member) in situation.other_members() {
            is_held_elsewhere |= member
                .state
                .conflict_rank_by_floating_address
                .contains_key(&ip);
            if let Some(&count) = member.state.gain_count_by_address.get(&ip) {
                let latest = (member.generation, count);
                self.has_unsettled_gain |=
                    self.latest_by_node.insert(name.clone(), latest) != Some(latest);
            }
        }
        self.has_unsettled_gain &= has_kept;
        if !is_held_elsewhere && std::mem::take(&mut self.has_unsettled_gain) {
            self.outlasted += 1;
        }
    }
}

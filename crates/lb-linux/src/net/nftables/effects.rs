//! Finds what the host's rules can do to the clients of a frontend.

use std::io;

use super::{
    conditions::Selection,
    matching::Share,
    names::DroppingRule,
    packet::{FilterStage, TracedPacket},
    ruleset::Expression,
    sources::Sources,
    trace::FilterTracer,
    walk::{Itinerary, Meeting},
};

/// The things that the rules on a packet's path may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PossibleEffects {
    /// A rule or a policy may keep the packet from its destination.
    pub may_stop: bool,
    /// A rule may hand the packet to a program or to SYNPROXY, whose verdict comes later.
    pub may_defer: bool,
    /// A rule may change the type of service or the traffic class before the packet is routed.
    pub may_set_tos: bool,
    /// A rule tests whether the destination is a local address.
    pub tests_address_type: bool,
    /// A rule tests whether the destination is an address of the ingress interface.
    pub tests_address_of_interface: bool,
    /// A rule may work only for a local destination: it tests that, or sends an ICMP error from it.
    pub needs_local_address: bool,
}

/// The clients that the rules may treat in each way.
#[derive(Default)]
pub struct ClientsByEffect {
    /// The clients of [`PossibleEffects::may_defer`].
    pub deferred: Sources,
    /// The clients of [`PossibleEffects::may_set_tos`].
    pub with_new_tos: Sources,
    /// The clients that may get through.
    pub passing: Sources,
    /// The clients that a policy may drop, or a rule that names neither a list nor the destination.
    pub shut_out: Sources,
    /// The clients that a rule for this destination may drop.
    pub singled_out: Sources,
    drops: Vec<(DroppingRule, Sources)>,
}

impl ClientsByEffect {
    /// Returns the first rule that may drop one of `clients`.
    pub fn find_drop_of(&self, clients: &Sources) -> Option<&DroppingRule> {
        let mut drops = self.drops.iter();
        drops.find_map(|(rule, dropped)| (!(clients & dropped).is_empty()).then_some(rule))
    }
}

impl FilterTracer {
    /// Returns the effects of the chains up to `last_stage` on packets to the destination of `packet` from any source
    /// address and port, or on any incoming packet. The destination port 0 stands for all.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find_possible_effects(
        &mut self,
        packet: Option<&TracedPacket>,
        last_stage: FilterStage,
    ) -> io::Result<PossibleEffects> {
        let mut effects = PossibleEffects::default();
        self.walk(Itinerary::new(packet, last_stage), &mut |meeting| {
            effects.record(meeting);
        })?;
        Ok(effects)
    }

    /// Tells to which clients those effects apply. That takes longer, because it reads the sets of addresses.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn sort_clients_by_effect(
        &mut self,
        packet: &TracedPacket,
        last_stage: FilterStage,
    ) -> io::Result<ClientsByEffect> {
        let itinerary = Itinerary {
            follows_sources: true,
            ..Itinerary::new(Some(packet), last_stage)
        };
        let mut clients = ClientsByEffect::default();
        let passing = self.walk(itinerary, &mut |meeting| {
            let mut effects = PossibleEffects::default();
            effects.record(meeting);
            if effects.may_defer {
                clients.deferred |= meeting.sources;
            }
            if effects.may_set_tos {
                clients.with_new_tos |= meeting.sources;
            }
            // Most conditions that are not understood are checks of sanity.
            if meeting.drops && meeting.reach.share > Share::Unknown {
                clients
                    .drops
                    .push((meeting.name_rule(), meeting.sources.clone()));
                if tests_destination(meeting.expressions, packet.destination.is_ipv6()) {
                    clients.singled_out |= meeting.sources;
                } else if meeting.reach.selection <= Selection::Addresses
                    && meeting.reach.share == Share::All
                {
                    clients.shut_out |= meeting.sources;
                }
            }
        })?;
        Ok(ClientsByEffect { passing, ..clients })
    }
}

impl PossibleEffects {
    fn record(&mut self, meeting: &Meeting<'_>) {
        // A statement that is not understood, such as `tproxy` or `fwd`, may take the packet away.
        self.may_stop |= meeting.drops || meeting.expressions.last() == Some(&Expression::Unknown);
        // The walk does not see the chains that such a map may call.
        if meeting.has_unknown_verdict {
            (self.may_stop, self.needs_local_address) = (true, true);
        }
        for expression in meeting.expressions {
            match expression {
                Expression::Reject => self.needs_local_address = true,
                Expression::Defer => (self.may_stop, self.may_defer) = (true, true),
                Expression::SetTos => self.may_set_tos |= meeting.stage < FilterStage::Input,
                _ => {}
            }
            if let Some(is_by_interface) = find_test_of_address_type(expression) {
                (self.tests_address_type, self.needs_local_address) = (true, true);
                self.tests_address_of_interface |= is_by_interface;
            }
        }
    }
}

fn tests_destination(expressions: &[Expression], is_ipv6: bool) -> bool {
    let start = if is_ipv6 { 24 } else { 16 };
    expressions.array_windows().any(|[load, next]| {
        // iptables-legacy gives each rule a destination, whose mask is mostly empty.
        let is_masked_out =
            matches!(next, Expression::Bitwise { mask, .. } if mask.iter().all(|byte| *byte == 0));
        matches!(*load, Expression::LoadPayload { base: 1, offset, .. } if offset == start)
            && !is_masked_out
    })
}

/// Returns whether a test of the destination's type is limited to the ingress interface, if `expression` is one.
fn find_test_of_address_type(expression: &Expression) -> Option<bool> {
    const XT_ADDRTYPE_LIMIT_IFACE_IN: u32 = 4;
    match expression {
        Expression::LoadDestinationType { is_by_interface } => Some(*is_by_interface),
        Expression::XtMatch { name, info, .. } if name == "addrtype" => {
            let [_, _, a, b, flags @ ..] = *info.first_chunk::<8>()?;
            ([a, b] != [0, 0]).then(|| u32::from_ne_bytes(flags) & XT_ADDRTYPE_LIMIT_IFACE_IN != 0)
        }
        _ => None,
    }
}

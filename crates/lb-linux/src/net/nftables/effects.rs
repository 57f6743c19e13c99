//! Finds what the host's rules can do to any client of a frontend. Unlike a trace, which names a likely culprit, this
//! must miss nothing: a condition that is not understood may match.

use std::{collections::BTreeMap, io};

use super::{
    matching::Share,
    names::ChainName,
    packet::{FilterStage, PacketView, TracedPacket},
    ruleset::{Expression, Verdict},
    trace::{FilterTracer, find_stage, is_called_for},
};

/// The things that the rules on a packet's path may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PossibleEffects {
    /// A rule or a policy may keep the packet from its destination.
    pub may_stop: bool,
    /// A rule may hand the packet to a program or to SYNPROXY, whose verdict comes later.
    pub may_defer: bool,
    /// A rule may change the type of service or the traffic class.
    pub may_set_tos: bool,
    /// A rule tests whether the destination is a local address.
    pub tests_address_type: bool,
    /// A rule tests whether the destination is an address of the ingress interface.
    pub tests_address_of_interface: bool,
    /// A rule may work only for a local destination: it tests that, or sends an ICMP error from it.
    pub needs_local_address: bool,
}

/// A walk through one base chain and those that it calls.
struct Walk<'a> {
    /// `None` stands for all packets.
    view: Option<PacketView<'a>>,
    effects: &'a mut PossibleEffects,
    /// Whether the packet certainly gets a verdict in each chain that it has entered.
    results: BTreeMap<String, bool>,
}

impl FilterTracer {
    /// Returns the effects of the chains up to `last_stage` on packets to the destination of `packet` from any source
    /// address and port, or on any incoming packet.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find_possible_effects(
        &mut self,
        packet: Option<&TracedPacket>,
        last_stage: FilterStage,
    ) -> io::Result<PossibleEffects> {
        let (mut effects, mut may_be_marked) = (PossibleEffects::default(), false);
        for chain in self.base_chains.clone() {
            let Some(stage) = find_stage(&chain).filter(|stage| *stage <= last_stage) else {
                continue;
            };
            if packet.is_some_and(|packet| !is_called_for(&chain, packet)) {
                continue;
            }
            let mut walk = Walk {
                view: packet.and_then(|packet| packet.view_in(stage, may_be_marked)),
                effects: &mut effects,
                results: BTreeMap::new(),
            };
            let is_decided = self.walk_chain(&chain.name, &mut walk)?;
            may_be_marked = walk.view.is_some_and(|view| view.may_be_marked);
            effects.may_stop |= chain.has_drop_policy && !is_decided;
        }
        Ok(effects)
    }

    /// Returns whether the packet certainly gets a verdict in `chain` or those that it calls.
    fn walk_chain(&mut self, chain: &ChainName, walk: &mut Walk<'_>) -> io::Result<bool> {
        // Naru enforces the same properties of Services.
        if chain.is_of_service_proxy() {
            return Ok(false);
        }
        if let Some(&is_decided) = walk.results.get(&chain.name) {
            return Ok(is_decided);
        }
        let (mut may_have_returned, mut is_decided) = (false, false);
        for rule in self.read_rules(chain)?.iter() {
            let (share, verdict) = self.match_any_client(chain, &rule.expressions, walk.view);
            if share == Share::None {
                continue;
            }
            walk.record_effects(&rule.expressions, share);
            let has_verdict = match &verdict {
                Some(Verdict::Jump(name) | Verdict::Goto(name)) => {
                    let name = name.clone();
                    self.walk_chain(
                        &ChainName {
                            name,
                            ..chain.clone()
                        },
                        walk,
                    )?
                }
                Some(Verdict::Drop | Verdict::Accept) => true,
                Some(Verdict::Return) | None => false,
            };
            walk.effects.may_stop |= verdict == Some(Verdict::Drop);
            let returns =
                !has_verdict && matches!(verdict, Some(Verdict::Return | Verdict::Goto(_)));
            may_have_returned |= returns;
            if share == Share::All && (has_verdict || returns) {
                is_decided = !may_have_returned;
                break;
            }
        }
        walk.results.insert(chain.name.clone(), is_decided);
        Ok(is_decided)
    }

    fn match_any_client(
        &mut self,
        chain: &ChainName,
        expressions: &[Expression],
        view: Option<PacketView<'_>>,
    ) -> (Share, Option<Verdict>) {
        let Some(view) = view else {
            let verdict = expressions.iter().find_map(|expression| match expression {
                Expression::Verdict(verdict) => Some(verdict.clone()),
                Expression::Reject => Some(Verdict::Drop),
                _ => None,
            });
            return (Share::Unknown, verdict);
        };
        let is_ipv6 = view.destination.is_ipv6();
        let general = expressions
            .iter()
            .map(|expression| generalise(expression, is_ipv6));
        view.match_rule(&Vec::from_iter(general), |set, key| {
            self.find_set_element(chain, set, key)
        })
    }
}

impl Walk<'_> {
    fn record_effects(&mut self, expressions: &[Expression], share: Share) {
        let effects = &mut *self.effects;
        // A statement that is not understood, such as `tproxy` or `fwd`, may take the packet away.
        effects.may_stop |= expressions.last() == Some(&Expression::Unknown);
        for expression in expressions {
            match expression {
                // The walk does not see the chains that the map may call.
                Expression::VerdictMap { .. } if share != Share::All => {
                    (effects.may_stop, effects.needs_local_address) = (true, true);
                }
                Expression::Reject => effects.needs_local_address = true,
                Expression::Defer => (effects.may_stop, effects.may_defer) = (true, true),
                Expression::SetTos => effects.may_set_tos = true,
                Expression::SetMark => self
                    .view
                    .iter_mut()
                    .for_each(|view| view.may_be_marked = true),
                _ => {}
            }
            if let Some(is_by_interface) = find_test_of_address_type(expression) {
                (effects.tests_address_type, effects.needs_local_address) = (true, true);
                effects.tests_address_of_interface |= is_by_interface;
            }
        }
    }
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

/// Replaces an expression whose result differs between the clients of a frontend by one that is not understood.
fn generalise(expression: &Expression, is_ipv6: bool) -> Expression {
    const UNKNOWN_LOAD: Expression = Expression::LoadMeta { key: u32::MAX };
    const ALL_PORTS: [u8; 4] = [0, 0, 0xff, 0xff];
    let (protocol, destination) = if is_ipv6 { (6, 24..40) } else { (9, 16..20) };
    match expression {
        &Expression::LoadPayload { base, offset, len } => {
            let is_of_frontend = match base {
                1 => (offset, len) == (protocol, 1) || destination.contains(&offset),
                // The destination port, and the flags of a SYN.
                2 => [(2, 2), (13, 1)].contains(&(offset, len)),
                _ => false,
            };
            if is_of_frontend {
                expression.clone()
            } else {
                UNKNOWN_LOAD
            }
        }
        Expression::XtMatch { name, info, .. } => {
            let is_of_frontend = match name.as_str() {
                // The byte 8 of `xt_tcp` names a TCP option.
                "tcp" => info.starts_with(&ALL_PORTS) && info.get(8) == Some(&0),
                "udp" => info.starts_with(&ALL_PORTS),
                "multiport" => info.first() == Some(&1),
                "addrtype" => false,
                _ => true,
            };
            if is_of_frontend {
                expression.clone()
            } else {
                Expression::Unknown
            }
        }
        _ => expression.clone(),
    }
}

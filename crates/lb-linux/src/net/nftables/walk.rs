//! Finds every rule that the first packet of any client may meet. Unlike a trace, which names a likely culprit, a walk
//! must miss nothing: a condition that is not understood may match.

use std::{collections::BTreeMap, io, rc::Rc};

use super::{
    client,
    conditions::{Conditions, Selection, SetContents},
    matching::Share,
    names::{ChainName, DroppingRule, is_name_of_service_proxy},
    packet::{FilterStage, MASQUERADE_MARK, Mark, PacketView, TracedPacket},
    ruleset::{BaseChain, Expression, Verdict},
    sources::Sources,
    trace::{FilterTracer, find_stage, is_called_for},
};

/// The packets and the chains of a walk.
#[derive(Clone, Copy)]
pub(super) struct Itinerary<'a> {
    /// `None` stands for all incoming packets. The sources and the source port are ignored.
    pub(super) packet: Option<&'a TracedPacket>,
    pub(super) last_stage: FilterStage,
    /// The highest priority of a chain in that stage.
    pub(super) last_priority: i32,
    /// Whether the walk tells the clients apart. Otherwise each condition on the source may match all of them.
    pub(super) follows_sources: bool,
    /// The mark of a packet on its way to a pod, whose masquerade bit no rule is assumed to change. Only then does it enter the
    /// chains of a service proxy: before, they enforce the same properties of Services as Naru.
    pub(super) mark_towards_pod: Option<u32>,
    /// Whether conntrack sees the packet.
    pub(super) is_tracked: bool,
}

impl<'a> Itinerary<'a> {
    pub(super) const fn new(packet: Option<&'a TracedPacket>, last_stage: FilterStage) -> Self {
        Self {
            packet,
            last_stage,
            last_priority: i32::MAX,
            follows_sources: false,
            mark_towards_pod: None,
            is_tracked: true,
        }
    }
}

/// The conditions of a rule and of the jumps that lead to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reach {
    /// The share of the packets that fulfil the conditions on anything but the source.
    pub(super) share: Share,
    pub(super) selection: Selection,
    /// Whether a limit lets only some packets match.
    pub(super) is_limited: bool,
    /// Whether a condition that is not evaluated may tell a translated packet from one that was sent to the pod.
    pub(super) depends_on_dnat: bool,
}

/// A rule that packets may match, or a policy that may drop them.
pub(super) struct Meeting<'a> {
    pub(super) base_chain: &'a BaseChain,
    pub(super) stage: FilterStage,
    pub(super) chain: &'a ChainName,
    /// `None` for the policy.
    pub(super) handle_and_number: Option<(u64, usize)>,
    pub(super) expressions: &'a [Expression],
    /// Whether the rule is a map of verdicts whose element is not known.
    pub(super) has_unknown_verdict: bool,
    pub(super) drops: bool,
    /// Whether the rule accepts the packet, or takes it past the rest of its chain.
    pub(super) skips_later_rules: bool,
    pub(super) sources: &'a Sources,
    pub(super) reach: Reach,
}

impl Meeting<'_> {
    pub(super) fn name_rule(&self) -> DroppingRule {
        DroppingRule {
            chain: self.chain.clone(),
            stage: self.stage,
            is_ban: self.reach.selection != Selection::Everybody,
            handle_and_number: self.handle_and_number,
            entered_chains: Vec::new(),
        }
    }
}

/// A walk through one base chain and those that it calls.
struct Walk<'a> {
    itinerary: Itinerary<'a>,
    base_chain: &'a BaseChain,
    stage: FilterStage,
    view: Option<PacketView<'a>>,
    visit: &'a mut dyn FnMut(&Meeting<'_>),
    /// The clients that a rule may have accepted.
    accepted: Sources,
    /// The result of each call of a chain, so that many jumps to it cost no more than one.
    results: BTreeMap<(String, Reach, Sources), Sources>,
}

impl FilterTracer {
    /// Calls `visit` for each rule that may match, and returns the clients that may get through all chains.
    pub(super) fn walk(
        &mut self,
        itinerary: Itinerary<'_>,
        visit: &mut dyn FnMut(&Meeting<'_>),
    ) -> io::Result<Sources> {
        let Itinerary {
            packet,
            last_stage,
            last_priority,
            ..
        } = itinerary;
        let family = packet.map_or([0; 4].into(), |packet| packet.destination.ip());
        let mut passing = Sources::cover_family_of(family);
        let mut mark = Mark {
            value: itinerary.mark_towards_pod.unwrap_or_default(),
            unknown_bits: 0,
        };
        for base_chain in Rc::clone(&self.base_chains).iter() {
            let Some(stage) = find_stage(base_chain) else {
                continue;
            };
            let view = packet.and_then(|packet| packet.view_in(stage, mark));
            let is_on_path = (stage, base_chain.priority) <= (last_stage, last_priority)
                && packet.is_none_or(|packet| view.is_some() && is_called_for(base_chain, packet));
            if !is_on_path || passing.is_empty() {
                continue;
            }
            let mut walk = Walk {
                itinerary,
                base_chain,
                stage,
                view: view.map(|view| PacketView {
                    mark,
                    is_tracked: itinerary.is_tracked,
                    ..view
                }),
                visit,
                accepted: Sources::default(),
                results: BTreeMap::new(),
            };
            let reach = Reach {
                share: Share::All,
                selection: Selection::Everybody,
                is_limited: false,
                depends_on_dnat: false,
            };
            let undecided = self.walk_chain(&base_chain.name, passing, reach, &mut walk)?;
            (passing, mark) = (walk.accepted, walk.view.map_or(mark, |view| view.mark));
            if !base_chain.has_drop_policy {
                passing |= &undecided;
            } else if !undecided.is_empty() {
                visit(&Meeting {
                    base_chain,
                    stage,
                    chain: &base_chain.name,
                    handle_and_number: None,
                    expressions: &[],
                    has_unknown_verdict: false,
                    drops: true,
                    skips_later_rules: false,
                    sources: &undecided,
                    reach,
                });
            }
        }
        Ok(passing)
    }

    /// Returns those of the `entering` clients that may leave `chain` without a verdict.
    fn walk_chain(
        &mut self,
        chain: &ChainName,
        entering: Sources,
        reach_of_chain: Reach,
        walk: &mut Walk<'_>,
    ) -> io::Result<Sources> {
        if chain.is_of_service_proxy() && walk.itinerary.mark_towards_pod.is_none() {
            return Ok(entering);
        }
        let key = (chain.name.clone(), reach_of_chain, entering.clone());
        if let Some(returning) = walk.results.get(&key) {
            return Ok(returning.clone());
        }
        let (mut remaining, mut returning) = (entering, Sources::default());
        for (number, rule) in (1..).zip(self.read_rules(chain)?.iter()) {
            let (conditions, share, verdict) =
                self.match_any_client(chain, &rule.expressions, walk);
            if share == Share::None
                || conditions.selection != Selection::Everybody
                    && leads_to_service_proxy(chain, verdict.as_ref())
            {
                continue;
            }
            let sources = conditions
                .sources
                .filter(|_| walk.itinerary.follows_sources);
            let is_certain = share == Share::All
                && conditions.are_sources_exact
                && (sources.is_some() || conditions.selection == Selection::Everybody);
            let matching =
                sources.map_or_else(|| remaining.clone(), |sources| &remaining & &sources);
            let has_any =
                |is_wanted: fn(&Expression) -> bool| rule.expressions.iter().any(is_wanted);
            let reach = Reach {
                share: reach_of_chain.share.min(share),
                selection: reach_of_chain.selection.max(conditions.selection),
                is_limited: reach_of_chain.is_limited || has_any(Expression::is_limit),
                depends_on_dnat: reach_of_chain.depends_on_dnat
                    || has_any(Expression::depends_on_dnat),
            };
            // A set that is empty now may get elements without a notification.
            if matching.is_empty() && reach.selection < Selection::Listed {
                continue;
            }
            (walk.visit)(&Meeting {
                base_chain: walk.base_chain,
                stage: walk.stage,
                chain,
                handle_and_number: Some((rule.handle, number)),
                expressions: &rule.expressions,
                has_unknown_verdict: share != Share::All
                    && has_any(|expression| matches!(expression, Expression::VerdictMap { .. })),
                drops: verdict == Some(Verdict::Drop),
                skips_later_rules: matches!(
                    verdict,
                    Some(Verdict::Accept | Verdict::Return | Verdict::Goto(_))
                ),
                sources: &matching,
                reach,
            });
            if let Some(view) = &mut walk.view
                && rule.expressions.contains(&Expression::SetMark)
            {
                let kept_bits = walk
                    .itinerary
                    .mark_towards_pod
                    .map_or(0, |_| MASQUERADE_MARK);
                view.mark.unknown_bits = !u32::from(kept_bits);
            }
            let Some(verdict) = verdict else {
                continue;
            };
            if is_certain {
                remaining -= &matching;
            }
            let is_goto = matches!(verdict, Verdict::Goto(_));
            match verdict {
                Verdict::Drop => {}
                Verdict::Accept => walk.accepted |= &matching,
                Verdict::Return => returning |= &matching,
                Verdict::Jump(name) | Verdict::Goto(name) => {
                    let called = ChainName {
                        name,
                        ..chain.clone()
                    };
                    let back = self.walk_chain(&called, matching, reach, walk)?;
                    *if is_goto {
                        &mut returning
                    } else {
                        &mut remaining
                    } |= &back;
                }
            }
            if is_certain && remaining.is_empty() && reach.selection < Selection::Listed {
                break;
            }
        }
        returning |= &remaining;
        walk.results.insert(key, returning.clone());
        Ok(returning)
    }

    /// Returns the conditions of a rule, the share of the packets that fulfil those on anything but the source, and its verdict.
    fn match_any_client(
        &mut self,
        chain: &ChainName,
        expressions: &[Expression],
        walk: &Walk<'_>,
    ) -> (Conditions, Share, Option<Verdict>) {
        let Some(view) = walk.view else {
            let verdict = expressions.iter().find_map(|expression| match expression {
                Expression::Verdict(verdict) => Some(verdict.clone()),
                Expression::Reject => Some(Verdict::Drop),
                _ => None,
            });
            return (Conditions::default(), Share::Unknown, verdict);
        };
        let conditions = Conditions::split_rule(expressions, view.destination, |set| {
            match walk.itinerary.follows_sources {
                true => self.read_address_set(chain, set),
                false => (None, false),
            }
        });
        let (share, verdict) = view.match_rule(&conditions.others, |set, key| {
            self.find_set_element(chain, set, key)
        });
        (conditions, share, verdict)
    }

    fn read_address_set(&mut self, chain: &ChainName, set: &str) -> SetContents {
        let known = self.sources_by_set.entry((chain.clone(), set.to_owned()));
        // A set that cannot be read counts as a list that may have anybody.
        let sources =
            known.or_insert_with(|| client::list_addresses_in_set(chain, set).ok().flatten());
        // nft gives the sets that are written into a rule such names.
        (sources.clone(), set.starts_with("__set"))
    }
}

/// Returns whether a rule is in the chains of a service proxy, or calls one. By their source, those select the clients of a
/// Service's source ranges, which Naru enforces itself, and the node's own pods.
fn leads_to_service_proxy(chain: &ChainName, verdict: Option<&Verdict>) -> bool {
    chain.is_of_service_proxy()
        || matches!(verdict, Some(Verdict::Jump(name) | Verdict::Goto(name)) if is_name_of_service_proxy(name))
}

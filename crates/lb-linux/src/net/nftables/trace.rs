//! Follows a packet through the host's chains, to find a rule that drops it. No packet is sent.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    rc::Rc,
};

use ipnet::IpNet;
use lb_common::{Addr, Family};

use super::{
    client::{self, SetElement},
    legacy::LegacyTable,
    matching::Share,
    names::{ChainName, DroppingRule, QUESTION_TABLE, TableFamily},
    packet::{FilterStage, Mark, PacketView, TracedPacket},
    ruleset::{BaseChain, Expression, Rule, Verdict},
    sources::Sources,
};

/// The effect of the host's filter rules on a packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterTrace {
    /// The first rule that drops the packet at least from some sources, or at some times.
    pub possible_drop: Option<DroppingRule>,
    /// The rule that drops the packet, unless an earlier one has.
    pub certain_drop: Option<DroppingRule>,
    /// Whether a rule for the destination port accepts the packet.
    pub is_port_opened: bool,
    /// Whether a rule for the destination port accepts only other sources.
    pub is_outside_allow_list: bool,
    /// All rules that may drop the packet, by their chain and their place in it.
    drops: BTreeMap<(ChainName, Option<(u64, usize)>), DroppingRule>,
    /// The chain and the handle of each rule that has matched before the nat table.
    matched_rules: BTreeSet<(ChainName, u64)>,
}

impl FilterTrace {
    /// Returns a rule that may drop this packet, but not `other`.
    pub fn find_drop_missing_in(&self, other: &Self) -> Option<&DroppingRule> {
        let mut drops = self.drops.iter();
        drops.find_map(|(key, rule)| (!other.drops.contains_key(key)).then_some(rule))
    }

    /// Returns whether each rule that may drop this packet still applies to `other` once the suggested command
    /// has let that past `opened`.
    pub fn keeps_drops_in(&self, other: &Self, opened: &DroppingRule) -> bool {
        self.drops.keys().all(|drop @ (chain, place)| {
            let is_passed = *chain == opened.chain
                && (*place == opened.handle_and_number || opened.is_users_rule_of_ufw());
            other.drops.contains_key(drop) && !is_passed
        })
    }

    /// Returns whether this packet has matched a rule that `other` has not, in the table of `chain`.
    pub fn has_matched_more_than(&self, other: &Self, chain: &ChainName) -> bool {
        let mut additional = self.matched_rules.difference(&other.matched_rules);
        additional.any(|(own, _)| (own.family, &own.table) == (chain.family, &chain.table))
    }
}

/// A view of the host's rules. It reads the rules of only those chains that a packet reaches, because
/// kube-proxy may have written a hundred thousand others.
#[derive(Default)]
pub struct FilterTracer {
    pub(super) base_chains: Rc<[BaseChain]>,
    rules_by_chain: BTreeMap<ChainName, Rc<[Rule]>>,
    elements_by_set_and_key: BTreeMap<(ChainName, String, Vec<u8>), Option<SetElement>>,
    pub(super) sources_by_set: BTreeMap<(ChainName, String), Option<Sources>>,
}

/// A packet's walk through one base chain and the chains that it calls.
struct Walk<'a> {
    view: PacketView<'a>,
    trace: &'a mut FilterTrace,
    /// Whether a rule may have accepted the packet.
    may_be_accepted: bool,
    entered_chains: Vec<String>,
    /// The result of each call of a chain, so that many jumps to it cost no more than one.
    results: BTreeMap<(String, Reach), bool>,
}

/// The conditions under which a packet gets to a rule.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Reach {
    is_uncertain: bool,
    depends_on_source: bool,
}

impl FilterTracer {
    /// Lists the chains that the hooks call: those of `legacy_tables`, and those of nftables if the kernel
    /// `has_nftables`.
    ///
    /// # Errors
    ///
    /// Fails if the chains cannot be read.
    pub fn open(has_nftables: bool, legacy_tables: &[LegacyTable]) -> io::Result<Self> {
        let (mut tracer, mut base_chains) = (Self::default(), Vec::new());
        if has_nftables {
            base_chains = client::list_base_chains()?;
            base_chains
                .retain(|chain| !chain.is_nat && !chain.name.table.starts_with(QUESTION_TABLE));
        }
        for (of_table, rules_by_chain) in legacy_tables.iter().map(LegacyTable::convert) {
            base_chains.extend(of_table);
            tracer.rules_by_chain.extend(
                rules_by_chain
                    .into_iter()
                    .map(|(chain, rules)| (chain, rules.into())),
            );
        }
        base_chains.sort_by_key(|chain| (find_stage(chain), chain.priority));
        tracer.base_chains = base_chains.into();
        Ok(tracer)
    }

    /// Follows `packet` through all chains on its way.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn trace_packet(&mut self, packet: &TracedPacket) -> io::Result<FilterTrace> {
        let (mut trace, mut mark) = (FilterTrace::default(), Mark::default());
        let chains = self
            .base_chains
            .iter()
            .filter(|chain| is_called_for(chain, packet));
        for chain in Vec::from_iter(chains.cloned()) {
            let view = find_stage(&chain).and_then(|stage| packet.view_in(stage, mark));
            let Some(view) = view.filter(|_| trace.certain_drop.is_none()) else {
                continue;
            };
            let mut walk = Walk {
                view,
                trace: &mut trace,
                may_be_accepted: false,
                entered_chains: Vec::new(),
                results: BTreeMap::new(),
            };
            let is_decided = self.trace_chain(&chain.name, Reach::default(), &mut walk)?;
            // kube-proxy accepts its packets before the policy of FORWARD, which Docker and most firewalls set.
            let is_exempt = view.is_translated() && view.stage == FilterStage::Forward;
            if !is_decided && chain.has_drop_policy && !is_exempt {
                walk.record_drop(&chain.name, None, Reach::default());
            }
            mark = walk.view.mark;
        }
        Ok(trace)
    }

    /// Follows the packet through a chain and those that it calls, whose depth the kernel limits to 16.
    /// Returns whether it certainly gets a verdict there.
    fn trace_chain(
        &mut self,
        chain: &ChainName,
        reach: Reach,
        walk: &mut Walk<'_>,
    ) -> io::Result<bool> {
        // Naru enforces the same properties of Services. These chains matter only on the real way to a pod,
        // where they hold its NetworkPolicies and accept its replies.
        let is_on_way_to_pod =
            walk.view.stage == FilterStage::Forward && !walk.view.is_translated();
        if chain.is_of_service_proxy() && !is_on_way_to_pod {
            return Ok(false);
        }
        let key = (chain.name.clone(), reach);
        if let Some(&is_decided) = walk.results.get(&key) {
            return Ok(is_decided);
        }
        walk.entered_chains.push(chain.name.clone());
        let (mut may_have_returned, mut is_decided) = (false, false);
        for (number, rule) in (1..).zip(self.read_rules(chain)?.iter()) {
            let (share, verdict, depends_on_source) = self.evaluate_rule(chain, rule, walk);
            if share < Share::Some {
                continue;
            }
            let reach = Reach {
                is_uncertain: reach.is_uncertain || may_have_returned || share != Share::All,
                // firewalld selects the zone of a source by `goto`, which bans nobody.
                depends_on_source: reach.depends_on_source
                    || depends_on_source && !matches!(verdict, Some(Verdict::Goto(_))),
            };
            let has_verdict = match &verdict {
                Some(Verdict::Drop) => {
                    walk.record_drop(chain, Some((rule.handle, number)), reach);
                    true
                }
                Some(Verdict::Accept) => {
                    walk.may_be_accepted = true;
                    true
                }
                Some(Verdict::Jump(name) | Verdict::Goto(name)) => {
                    let name = name.clone();
                    self.trace_chain(
                        &ChainName {
                            name,
                            ..chain.clone()
                        },
                        reach,
                        walk,
                    )?
                }
                Some(Verdict::Return) | None => false,
            };
            let returns =
                !has_verdict && matches!(verdict, Some(Verdict::Return | Verdict::Goto(_)));
            may_have_returned |= returns;
            if share == Share::All && (has_verdict || returns) {
                is_decided = !may_have_returned;
                break;
            }
        }
        walk.results.insert(key, is_decided);
        Ok(is_decided)
    }

    /// Returns the share of the packets that match `rule`, its verdict, and whether other sources would
    /// fare differently. Records the rule's other effects in `walk`.
    fn evaluate_rule(
        &mut self,
        chain: &ChainName,
        rule: &Rule,
        walk: &mut Walk<'_>,
    ) -> (Share, Option<Verdict>, bool) {
        let (view, source) = (walk.view, walk.view.sources.addr());
        let mut match_from = |sources: IpNet, port: u16| {
            let destination = (view.destination.ip(), port).into();
            let view = PacketView {
                sources,
                destination,
                ..view
            };
            view.match_rule(&rule.expressions, |set, key| {
                self.find_set_element(chain, set, key)
            })
        };
        let (anywhere, port) = (IpNet::new_assert(source, 0), view.destination.port());
        let (of_any_source, general_verdict) = match_from(anywhere, port);
        if of_any_source == Share::None {
            return (Share::None, None, false);
        }
        let (share, verdict) = match_from(view.sources, port);
        let may_accept = general_verdict.is_some_and(|verdict| verdict != Verdict::Drop);
        if may_accept && match_from(anywhere, 0).0 == Share::None {
            walk.trace.is_port_opened |= share == Share::All && verdict == Some(Verdict::Accept);
            walk.trace.is_outside_allow_list |= share == Share::None;
        }
        // Rules against spoofed sources, the loopback's or Tailscale's, hit no client.
        if share == Share::Some && verdict == Some(Verdict::Drop) {
            let loopback = Addr::loopback(Family::of(source)).to_ip();
            let [of_loopback, of_others] =
                [loopback, anywhere.network()].map(|ip| match_from(ip.into(), port).0);
            if (of_loopback, of_others) == (Share::All, Share::None)
                || chain.name.starts_with("ts-")
            {
                return (Share::None, None, false);
            }
        }
        walk.may_be_accepted |= may_accept && share == Share::Unknown;
        if share != Share::None && rule.expressions.contains(&Expression::SetMark) {
            walk.view.mark = Mark::UNKNOWN;
        }
        if share >= Share::Some && view.stage == FilterStage::BeforeDnat {
            walk.trace
                .matched_rules
                .insert((chain.clone(), rule.handle));
        }
        (share, verdict, share != of_any_source)
    }

    pub(super) fn find_set_element(
        &mut self,
        chain: &ChainName,
        set: &str,
        key: &[u8],
    ) -> io::Result<Option<SetElement>> {
        match self
            .elements_by_set_and_key
            .entry((chain.clone(), set.to_owned(), key.to_vec()))
        {
            Entry::Occupied(known) => Ok(known.get().clone()),
            Entry::Vacant(unknown) => {
                let element = client::find_set_element(chain, set, key)?;
                Ok(unknown.insert(element).clone())
            }
        }
    }

    pub(super) fn read_rules(&mut self, chain: &ChainName) -> io::Result<Rc<[Rule]>> {
        if let Some(rules) = self.rules_by_chain.get(chain) {
            return Ok(Rc::clone(rules));
        }
        let rules: Rc<[Rule]> = client::list_rules(chain)?.into();
        self.rules_by_chain.insert(chain.clone(), Rc::clone(&rules));
        Ok(rules)
    }
}

impl Walk<'_> {
    fn record_drop(
        &mut self,
        chain: &ChainName,
        handle_and_number: Option<(u64, usize)>,
        reach: Reach,
    ) {
        let build_rule = || DroppingRule {
            chain: chain.clone(),
            stage: self.view.stage,
            is_ban: reach.depends_on_source,
            handle_and_number,
            entered_chains: self.entered_chains.clone(),
        };
        self.trace
            .drops
            .insert((chain.clone(), handle_and_number), build_rule());
        self.trace.possible_drop.get_or_insert_with(build_rule);
        if !reach.is_uncertain && !self.may_be_accepted {
            self.trace.certain_drop.get_or_insert_with(build_rule);
        }
    }
}

/// Returns the stage of a chain. The hooks are numbered as in `enum nf_inet_hooks` and `enum nf_dev_hooks`.
pub(super) const fn find_stage(chain: &BaseChain) -> Option<FilterStage> {
    const NF_IP_PRI_NAT_DST: i32 = -100;
    Some(match (chain.name.family, chain.hook) {
        (TableFamily::Netdev, 0) | (TableFamily::Inet, 5) if !chain.devices.is_empty() => {
            FilterStage::BeforeDnat
        }
        (TableFamily::Netdev, _) | (_, 5..) => return None,
        (_, 0) if chain.priority < NF_IP_PRI_NAT_DST => FilterStage::BeforeDnat,
        (_, 0) => FilterStage::AfterDnat,
        (_, 1) => FilterStage::Input,
        (_, 2) => FilterStage::Forward,
        (_, 3) => FilterStage::Output,
        (_, 4) => FilterStage::Postrouting,
    })
}

/// Returns whether `chain` is for the family and the ingress interface of `packet`.
pub(super) fn is_called_for(chain: &BaseChain, packet: &TracedPacket) -> bool {
    let mut ingress = packet.ingress.iter();
    (chain.devices.is_empty() || ingress.any(|interface| chain.devices.contains(&interface.name)))
        && chain
            .name
            .family
            .sees_ip_version(packet.destination.is_ipv6())
}

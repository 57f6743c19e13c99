//! Finds the bans that a cluster's client would meet behind DNAT, and the clients about which a forward question is safe.
//!
//! That question has a pod's address, but neither conntrack's status `dnat` nor kube-proxy's mark, by which many chains
//! admit a Service's packets. So it may meet a policy or a last rule that stops everybody. Such clients get no question.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use lb_common::{Addr, Family};

use super::{
    conditions::Selection,
    matching::Share,
    names::{ChainName, DroppingRule},
    packet::{FilterStage, MASQUERADE_MARK, TracedPacket},
    ruleset::Expression,
    sources::Sources,
    trace::FilterTracer,
    walk::{Itinerary, Meeting},
};

/// The rules that concern the clients of one frontend on one interface.
pub struct Bans {
    /// A packet that the nat table sends to a pod on another node.
    translated: TracedPacket,
    /// The drops that a question may meet, because the clients are meant to stay out.
    intended: Vec<PossibleDrop>,
    exits: Vec<PossibleExit>,
    /// A rule behind DNAT that is no ban, and yet would drop kube-proxy's packets.
    other_drop: Option<DroppingRule>,
}

/// The place where a forward question ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardEnd {
    /// In FORWARD, behind the chains up to this priority.
    AtPriority(i32),
    /// At TC egress, and conntrack does not see it.
    AtEgress,
}

/// The forward questions for some [`Bans`].
#[derive(Debug)]
pub struct ForwardQuestions {
    /// The clients whose question only a ban can drop.
    pub clients: Sources,
    /// The mark that the questions need.
    pub mark: u16,
    /// A rule that drops clients who get in all the same.
    pub bypassed: Option<DroppingRule>,
}

/// The rules that a packet may meet, each kind in its order.
#[derive(Default)]
struct Meetings {
    drops: Vec<PossibleDrop>,
    exits: Vec<PossibleExit>,
}

/// A rule that may or may not take a packet past the later drops of its base chain.
struct PossibleExit {
    rule: DroppingRule,
    base_chain: ChainName,
    sources: Sources,
    /// Whether it treats a question like the translated packet, if both meet it.
    is_impartial: bool,
}

struct PossibleDrop {
    rule: DroppingRule,
    base_chain: ChainName,
    priority: i32,
    /// The number of [`Meetings::exits`] before it.
    earlier_exit_count: usize,
    share: Share,
    selection: Selection,
    sources: Sources,
    depends_on_dnat: bool,
    /// Whether the verdict is certainly a drop, and no queue or map.
    is_plain: bool,
}

impl PossibleExit {
    fn from_meeting(meeting: &Meeting<'_>) -> Option<Self> {
        let reach = meeting.reach;
        let is_uncertain = reach.share != Share::All || reach.selection >= Selection::Listed;
        (meeting.skips_later_rules && is_uncertain).then(|| Self {
            rule: meeting.name_rule(),
            base_chain: meeting.base_chain.name.clone(),
            sources: meeting.sources.clone(),
            // Before DNAT, the two have different destinations.
            is_impartial: !reach.depends_on_dnat
                && (meeting.stage > FilterStage::BeforeDnat || reach.share == Share::All),
        })
    }
}

impl PossibleDrop {
    fn from_meeting(meeting: &Meeting<'_>, earlier_exit_count: usize) -> Option<Self> {
        let reach = meeting.reach;
        let may_stop = meeting.drops
            || meeting.has_unknown_verdict
            || meeting.expressions.contains(&Expression::Defer);
        // Limits and checks of sanity treat a question like kube-proxy's packet, and spare an ordinary client.
        let is_ignored = meeting.drops
            && reach.selection == Selection::Everybody
            && !reach.depends_on_dnat
            && (reach.is_limited || reach.share == Share::Unknown);
        (may_stop && !is_ignored).then(|| Self {
            rule: meeting.name_rule(),
            base_chain: meeting.base_chain.name.clone(),
            priority: meeting.base_chain.priority,
            earlier_exit_count,
            share: reach.share,
            selection: reach.selection,
            sources: meeting.sources.clone(),
            depends_on_dnat: reach.depends_on_dnat,
            is_plain: meeting.drops,
        })
    }

    /// Returns whether this is a rule of the administrator behind DNAT that drops, or a map of verdicts by source.
    fn may_be_ban(&self) -> bool {
        (self.is_plain || self.selection != Selection::Everybody)
            && self.rule.stage > FilterStage::BeforeDnat
            && self.rule.handle_and_number.is_some()
            && !self.rule.chain.is_of_service_proxy()
    }
}

/// Returns the clients that meet each rule of `drops`, on any way to it.
fn index_by_rule(drops: &[PossibleDrop]) -> BTreeMap<&DroppingRule, Sources> {
    let mut sources_by_rule = BTreeMap::<_, Sources>::new();
    for drop in drops {
        *sources_by_rule.entry(&drop.rule).or_default() |= &drop.sources;
    }
    sources_by_rule
}

impl Bans {
    /// Returns the highest priority of a chain of FORWARD with a ban, the lowest possible one if all bans precede FORWARD,
    /// and `None` without a ban.
    pub fn find_last_priority(&self) -> Option<i32> {
        let priorities = self.list_bans().map(|ban| match ban.rule.stage {
            FilterStage::Forward => ban.priority,
            _ => i32::MIN,
        });
        priorities.max()
    }

    /// Returns a rule that drops clients who get in if questions are asked at most about the `asked` ones.
    pub fn find_drop_outside(&self, asked: &Sources) -> Option<&DroppingRule> {
        let ban = self
            .list_bans()
            .find(|ban| asked.is_empty() || !(&ban.sources - asked).is_empty());
        ban.map(|ban| &ban.rule).or(self.other_drop.as_ref())
    }

    /// Returns the clients that each rule certainly is meant to drop, given the exits that a question meets. An exit that
    /// only the real packet may take leaves its clients in doubt.
    fn index_intended_drops(
        &self,
        exits_of_question: &[PossibleExit],
    ) -> BTreeMap<&DroppingRule, Sources> {
        let met = BTreeSet::from_iter(exits_of_question.iter().map(|exit| &exit.rule));
        let mut sources_by_rule = BTreeMap::<_, Sources>::new();
        for drop in &self.intended {
            let mut sources = drop.sources.clone();
            for exit in self.exits.iter().take(drop.earlier_exit_count) {
                if exit.base_chain == drop.base_chain
                    && !(exit.is_impartial && met.contains(&exit.rule))
                {
                    sources -= &exit.sources;
                }
            }
            *sources_by_rule.entry(&drop.rule).or_default() |= &sources;
        }
        sources_by_rule
    }

    fn list_bans(&self) -> impl Iterator<Item = &PossibleDrop> {
        self.intended.iter().filter(|drop| drop.may_be_ban())
    }
}

impl FilterTracer {
    /// Returns whether a rule behind DNAT may drop the `translated` packet, or any forwarded one. An unspecified address
    /// stands for all pods.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn may_drop_behind_dnat(&mut self, translated: Option<&TracedPacket>) -> io::Result<bool> {
        let itinerary = Itinerary {
            mark_towards_pod: translated.and(Some(0)),
            ..Itinerary::new(translated, FilterStage::Postrouting)
        };
        let mut may_drop = false;
        self.walk(itinerary, &mut |meeting| {
            // Without a packet, no map's element is known.
            let is_map_of_sources = meeting.has_unknown_verdict
                && (translated.is_none() || meeting.reach.selection != Selection::Everybody);
            may_drop |= (meeting.drops || is_map_of_sources)
                && meeting.handle_and_number.is_some()
                && matches!(
                    meeting.stage,
                    FilterStage::AfterDnat | FilterStage::Forward | FilterStage::Postrouting
                )
                && !meeting.chain.is_of_service_proxy();
        })?;
        Ok(may_drop)
    }

    /// Finds the bans for a `translated` packet, which has a `dnat_to`. `lan` has the neighbours on its interface.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find_bans(&mut self, translated: TracedPacket, lan: &Sources) -> io::Result<Bans> {
        let Meetings {
            drops: unmarked,
            exits,
        } = self.list_meetings(&translated, 0, None)?;
        let masqueraded = match unmarked.iter().any(PossibleDrop::may_be_ban) {
            true => {
                self.list_meetings(&translated, MASQUERADE_MARK, None)?
                    .drops
            }
            false => Vec::new(),
        };
        let certain = masqueraded
            .iter()
            .filter(|drop| drop.selection <= Selection::Addresses);
        let admits_neighbour =
            !(lan - &certain.map(|drop| drop.sources.clone()).collect()).is_empty();
        let pod = translated.dnat_to.unwrap_or(translated.destination).ip();
        let of_kube_proxy = index_by_rule(&masqueraded);
        let is_ban = |drop: &PossibleDrop| {
            let meets_kube_proxy = of_kube_proxy.contains_key(&drop.rule);
            match drop.selection {
                _ if !drop.is_plain || drop.rule.stage > FilterStage::Forward => false,
                // The last rule of an allow list.
                Selection::Everybody => admits_neighbour && meets_kube_proxy,
                // A rule that spares only the pod network meets all clients.
                Selection::Addresses => {
                    !(lan - &drop.sources).is_empty()
                        || meets_kube_proxy
                            && (&Sources::cover_family_of(pod) - &drop.sources)
                                .has_range_without(pod)
                }
                Selection::Listed => true,
                Selection::Unlisted => meets_kube_proxy,
            }
        };
        // The ordinary question has applied the rules before DNAT already.
        let (intended, others): (Vec<_>, Vec<_>) = unmarked.into_iter().partition(|drop| {
            drop.rule.stage == FilterStage::BeforeDnat && drop.is_plain && drop.share == Share::All
                || drop.may_be_ban() && is_ban(drop)
        });
        let mut others = others.into_iter();
        let other_drop =
            others.find(|drop| drop.may_be_ban() && of_kube_proxy.contains_key(&drop.rule));
        Ok(Bans {
            translated,
            intended,
            exits,
            other_drop: other_drop.map(|drop| drop.rule),
        })
    }

    /// Plans the questions that apply as many of the `bans` as they safely can.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn plan_forward_questions(
        &mut self,
        bans: &Bans,
        end: ForwardEnd,
    ) -> io::Result<ForwardQuestions> {
        let mut questions = self.plan_questions_with_mark(bans, 0, end)?;
        if questions.bypassed.is_some() {
            let marked = self.plan_questions_with_mark(bans, MASQUERADE_MARK, end)?;
            if marked.bypassed.is_none() {
                questions = marked;
            }
        }
        questions.bypassed = questions.bypassed.or_else(|| bans.other_drop.clone());
        Ok(questions)
    }

    fn plan_questions_with_mark(
        &mut self,
        bans: &Bans,
        mark: u16,
        end: ForwardEnd,
    ) -> io::Result<ForwardQuestions> {
        let question = TracedPacket {
            destination: bans
                .translated
                .dnat_to
                .unwrap_or(bans.translated.destination),
            dnat_to: None,
            ..bans.translated.clone()
        };
        let Meetings { drops, exits } = self.list_meetings(&question, mark, Some(end))?;
        let mut clients = Sources::cover_family_of(question.destination.ip());
        let (intended, met) = (bans.index_intended_drops(&exits), index_by_rule(&drops));
        for drop in &drops {
            match intended.get(&drop.rule).filter(|_| !drop.depends_on_dnat) {
                Some(intended) => clients -= &(&drop.sources - intended),
                None => clients -= &drop.sources,
            }
        }
        let bypassed = bans.list_bans().find(|ban| {
            let met = met.get(&ban.rule).filter(|_| !ban.depends_on_dnat);
            met.is_none_or(|met| !(&ban.sources - &(&clients & met)).is_empty())
        });
        let bypassed = bypassed.map(|ban| ban.rule.clone());
        Ok(ForwardQuestions {
            clients,
            mark,
            bypassed,
        })
    }

    /// Lists the rules that meet a question with an `end`, or else of a real packet.
    fn list_meetings(
        &mut self,
        packet: &TracedPacket,
        mark: u16,
        end: Option<ForwardEnd>,
    ) -> io::Result<Meetings> {
        let (last_stage, last_priority) = match end {
            Some(ForwardEnd::AtPriority(priority)) => (FilterStage::Forward, priority),
            Some(ForwardEnd::AtEgress) | None => (FilterStage::Postrouting, i32::MAX),
        };
        let itinerary = Itinerary {
            last_priority,
            follows_sources: true,
            mark_towards_pod: Some(mark.into()),
            is_tracked: end != Some(ForwardEnd::AtEgress),
            ..Itinerary::new(Some(packet), last_stage)
        };
        // Rules against packets that pose as the host's own concern no client.
        let loopback = Addr::loopback(Family::of(packet.destination.ip())).to_ip();
        let prefix_len = if loopback.is_ipv4() { 8 } else { 128 };
        let of_host = Sources::from(ipnet::IpNet::new_assert(loopback, prefix_len));
        let mut meetings = Meetings::default();
        self.walk(itinerary, &mut |meeting| {
            let is_of_host = meeting.reach.selection == Selection::Addresses
                && (meeting.sources - &of_host).is_empty();
            let drop = PossibleDrop::from_meeting(meeting, meetings.exits.len());
            meetings.drops.extend(drop.filter(|_| !is_of_host));
            meetings.exits.extend(PossibleExit::from_meeting(meeting));
        })?;
        Ok(meetings)
    }
}

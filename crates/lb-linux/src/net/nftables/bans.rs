//! Finds the bans that a cluster's client would meet behind DNAT, and the clients about which a forward question is safe.
//!
//! That question has a pod's address, but neither conntrack's status `dnat` nor kube-proxy's mark, by which many chains
//! admit a Service's packets. So it may meet a policy or a last rule that stops everybody. Such clients get no question.

use std::{collections::BTreeMap, io};

use lb_common::{Addr, Family};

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

/// The default mark with which kube-proxy has a packet masqueraded, and accepts it in FORWARD.
const MASQUERADE_MARK: u16 = 0x4000;

/// The rules that concern the clients of one frontend on one interface.
pub struct Bans {
    /// A packet that the nat table sends to a pod on another node.
    translated: TracedPacket,
    /// The drops that a question may meet, because the clients are meant to stay out.
    intended: Vec<PossibleDrop>,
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

struct PossibleDrop {
    rule: DroppingRule,
    priority: i32,
    selection: Selection,
    sources: Sources,
    reads_connection: bool,
    /// Whether the verdict is certainly a drop, and no queue or map.
    is_plain: bool,
}

impl PossibleDrop {
    fn from_meeting(meeting: &Meeting<'_>) -> Option<Self> {
        let reach = meeting.reach;
        let may_stop = meeting.drops
            || meeting.has_unknown_verdict
            || meeting.expressions.contains(&Expression::Defer);
        // Limits and checks of sanity treat a question like kube-proxy's packet, and spare an ordinary client.
        let is_ignored = meeting.drops
            && reach.selection == Selection::Everybody
            && !reach.reads_connection
            && (reach.is_limited || reach.share == Share::Unknown);
        (may_stop && !is_ignored).then(|| Self {
            rule: meeting.name_rule(),
            priority: meeting.base_chain.priority,
            selection: reach.selection,
            sources: meeting.sources.clone(),
            reads_connection: reach.reads_connection,
            is_plain: meeting.drops,
        })
    }

    /// Returns whether this is a rule of the administrator behind DNAT.
    fn may_be_ban(&self) -> bool {
        self.is_plain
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

    /// Returns a rule that drops clients who get in if no question is asked.
    pub fn find_first_drop(&self) -> Option<&DroppingRule> {
        let ban = self.list_bans().next().map(|ban| &ban.rule);
        ban.or(self.other_drop.as_ref())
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
            may_drop |= meeting.drops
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
        let unmarked = self.list_drops(&translated, 0, None)?;
        let masqueraded = match unmarked.iter().any(PossibleDrop::may_be_ban) {
            true => self.list_drops(&translated, MASQUERADE_MARK, None)?,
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
                _ if drop.rule.stage > FilterStage::Forward => false,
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
            drop.rule.stage == FilterStage::BeforeDnat && drop.is_plain
                || drop.may_be_ban() && is_ban(drop)
        });
        let mut others = others.into_iter();
        let other_drop =
            others.find(|drop| drop.may_be_ban() && of_kube_proxy.contains_key(&drop.rule));
        Ok(Bans {
            translated,
            intended,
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
        let drops = self.list_drops(&question, mark, Some(end))?;
        let mut clients = Sources::cover_family_of(question.destination.ip());
        let [intended, met] = [&bans.intended, &drops].map(|drops| index_by_rule(drops));
        for drop in &drops {
            match intended.get(&drop.rule).filter(|_| !drop.reads_connection) {
                Some(intended) => clients -= &(&drop.sources - intended),
                None => clients -= &drop.sources,
            }
        }
        let bypassed = bans.list_bans().find(|ban| {
            let met = met.get(&ban.rule).filter(|_| !ban.reads_connection);
            met.is_none_or(|met| !(&ban.sources - &(&clients & met)).is_empty())
        });
        let bypassed = bypassed.map(|ban| ban.rule.clone());
        Ok(ForwardQuestions {
            clients,
            mark,
            bypassed,
        })
    }

    /// Lists the drops of a question with an `end`, or else of a real packet.
    fn list_drops(
        &mut self,
        packet: &TracedPacket,
        mark: u16,
        end: Option<ForwardEnd>,
    ) -> io::Result<Vec<PossibleDrop>> {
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
        let mut drops = Vec::new();
        self.walk(itinerary, &mut |meeting| {
            let is_of_host = meeting.reach.selection == Selection::Addresses
                && (meeting.sources - &of_host).is_empty();
            drops.extend(PossibleDrop::from_meeting(meeting).filter(|_| !is_of_host));
        })?;
        Ok(drops)
    }
}

//! Decides which frontends let the host's firewall judge their new flows, and plans what the host needs for those questions.
//! [`lb_common::firewall`] describes the method.
//!
//! An ordinary question is nearly always safe, so on a host with a dropping rule each frontend asks until a review has spared it.

mod bans;
pub(crate) mod findings;
mod inputs;
mod lingering;
mod review;
mod routing;
mod schedule;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Instant};

use ipnet::IpNet;
use lb_common::{Frontend, firewall::Asker};
use lb_compile::image::MapImage;
use lb_datapath::{
    Datapath, FailureKind, HostPart, HostPlan, HostWriter, Planned, PlannedEndPoint,
};
use lb_findings::{Finding, FindingId};
use lb_linux::net::{NetworkSnapshot, QuestionRoutes, nftables::FilterStage};
use lb_model::FirewallScope;

use self::{
    inputs::{HostFacts, ServedFrontend, is_virtual},
    lingering::Lingering,
    review::{Reviewed, RuleReview},
    routing::QuestionRouting,
    schedule::{Event, ReviewSchedule},
};
use crate::{
    host::links::HostInterfaces,
    options::Options,
    runtime::outdated::{Outdated, RECONCILE_GRACE_PERIOD},
    state::apply::AppliedState,
};

pub(crate) struct FirewallQuestions {
    asker: Asker,
    /// The last stage that judges a client: INPUT as for a proxy, or the part of PREROUTING that comes before
    /// kube-proxy's DNAT.
    last_stage: FilterStage,
    schedule: ReviewSchedule,
    lingering: Lingering,
    /// Whether the start has found no frontend yet that would show which of the rules behind DNAT are bans.
    awaits_first_frontends: bool,
    /// Whether questions end in a table. `None` until the host has had an end point.
    ends_in_table: Option<bool>,
    reviewed: Reviewed,
    spared: Arc<BTreeSet<Frontend>>,
    network: HostFacts,
    host_addresses: BTreeSet<IpAddr>,
    predecessor: Predecessor,
    routing: QuestionRouting,
    /// Whether any review has found a rule that needs a local address. A later one may see a half-done `ufw reload`, and
    /// the routes would then be missing when the rule is back.
    needs_hidden_routes: bool,
    /// The reason why the host has no end point, although it is planned.
    end_point_error: Option<String>,
    /// The reason why the host can never have the routes. After any other failure the frontends keep asking, so that a race
    /// with another program lets no banned client in.
    routes_obstacle: Option<String>,
}

/// The result of [`FirewallQuestions::wait_for_event`].
pub(crate) struct FirewallEvent(Event);

/// The programs that serve clients until this agent has attached its own. Only programs that ask keep the kernel from
/// answering ARP for the addresses that have routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Predecessor {
    Absent,
    Asking,
    NotAsking,
}

impl FirewallQuestions {
    pub(super) fn new(options: &Options, inherited_maps: &MapImage) -> Self {
        let last_stage = match options.config_source.is_plain() {
            true => FilterStage::Input,
            false => FilterStage::BeforeDnat,
        };
        let mut devices = inherited_maps.devices.keys();
        let has_programs =
            devices.any(|index| options.datapath.has_pinned_tc_ingress_on_interface(*index));
        let predecessor = if !has_programs || inherited_maps.frontends.is_empty() {
            Predecessor::Absent
        } else if is_any_asking(inherited_maps) {
            Predecessor::Asking
        } else {
            Predecessor::NotAsking
        };
        Self {
            asker: Asker::new(options.datapath.serves_api_server),
            schedule: ReviewSchedule::subscribe(),
            ..Self::with_predecessor(predecessor, last_stage)
        }
    }

    fn with_predecessor(predecessor: Predecessor, last_stage: FilterStage) -> Self {
        Self {
            asker: Asker::Services,
            last_stage,
            schedule: ReviewSchedule::default(),
            lingering: Lingering::default(),
            awaits_first_frontends: false,
            ends_in_table: None,
            reviewed: Reviewed::default(),
            spared: Arc::default(),
            network: HostFacts::default(),
            host_addresses: BTreeSet::new(),
            predecessor,
            routing: QuestionRouting::default(),
            needs_hidden_routes: false,
            end_point_error: None,
            routes_obstacle: None,
        }
    }

    /// Records the host's interfaces and addresses. The maps follow, so a review follows too.
    pub(super) fn follow_network(
        &mut self,
        options: &Options,
        snapshot: &NetworkSnapshot,
        links: &HostInterfaces,
    ) {
        self.network = HostFacts::collect(options, snapshot, links);
        let host_addresses = snapshot.host_addresses();
        if host_addresses != self.host_addresses {
            self.host_addresses = host_addresses;
            self.update_spared();
        }
        self.routing.follow_network(snapshot);
        self.schedule.request_review();
    }

    /// Reviews the rules on this thread. A start does so before each plan, so that its first packet is judged.
    pub(super) fn review_now(&mut self, maps: &MapImage) {
        let review = self.collect_inputs(maps, true);
        self.awaits_first_frontends = maps.frontends.is_empty();
        match self.schedule.review_now(review) {
            Ok(Some(reviewed)) => self.record_review(reviewed),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!("reading the host's rules: {error}");
                self.reviewed.effects.may_stop = true;
                self.needs_hidden_routes = true;
            }
        }
    }

    /// Waits for a change of the rules, for the time of a review, or for its end. Cancel safe.
    pub(crate) async fn wait_for_event(&mut self) -> FirewallEvent {
        FirewallEvent(self.schedule.wait_for_event().await)
    }

    /// Handles an event. Returns the outdated stages, and a part of the plan that may be damaged.
    pub(super) fn on_event(
        &mut self,
        FirewallEvent(event): FirewallEvent,
        maps: &MapImage,
    ) -> (Outdated, Option<HostPart>) {
        match event {
            // `nft flush ruleset` removes an end point that is a table, and no client is admitted without it.
            Event::RulesChanged if self.ends_in_table == Some(true) && self.is_active() => {
                return (Outdated::HOST, Some(HostPart::FirewallEndPoint));
            }
            Event::ReviewIsDue => {
                self.schedule.start_review(self.collect_inputs(maps, false));
                self.awaits_first_frontends = false;
            }
            Event::Reviewed(Some(reviewed)) if *reviewed != self.reviewed => {
                self.record_review(*reviewed);
                return (Outdated::HOST, None);
            }
            Event::RulesChanged | Event::Reviewed(_) => {}
        }
        (Outdated::NOTHING, None)
    }

    /// Looks for the changes that send no notification. Returns the parts of the `applied` plan that may be damaged.
    pub(super) fn on_tick(&mut self, applied: &HostPlan) -> Vec<HostPart> {
        if self.lingering.expire(Instant::now()) {
            self.update_spared();
            self.schedule.request_review();
        }
        self.schedule.on_tick();
        let mut parts =
            Vec::from_iter((!self.schedule.is_notified()).then_some(HostPart::FirewallEndPoint));
        let no_routes = QuestionRoutes::default();
        let routes = applied.question_routes.as_known().unwrap_or(&no_routes);
        // A lookup cannot show a hidden route, but a host with those has a table `local` of its own, which is cheap to list.
        if self.routing.look_for_damage(&routes.vips) || routes.needs_hidden_routes {
            parts.push(HostPart::QuestionRoutes);
        }
        parts
    }

    /// Returns the end point, the questions and the routes that the `applied` maps or their next version need, as a plan
    /// that keeps everything else. `has_own_programs` says that the same plan has this agent's programs.
    pub(super) fn plan_questions(
        &self,
        applied: &AppliedState,
        has_own_programs: bool,
    ) -> HostPlan {
        let (last_stage, maps) = (self.last_stage, &applied.bpf_map_contents);
        let inputs = applied.last_compile_inputs();
        let may_be_asking = inputs.is_none_or(|(_, facts)| facts.firewall_scope.is_some());
        let is_needed = self.is_active() || may_be_asking && is_any_asking(maps);
        let end_point = PlannedEndPoint {
            last_stage,
            forward_priority: self.reviewed.forward_priority,
        };
        let mut plan = HostPlan {
            firewall_end_point: Planned::Exactly(is_needed.then_some(end_point)),
            questions: Arc::clone(&self.reviewed.questions),
            ..HostPlan::default()
        };
        if is_needed
            && last_stage == FilterStage::Input
            && (has_own_programs || self.predecessor == Predecessor::Asking)
        {
            let frontends = maps.frontends.iter().filter(|(frontend, value)| {
                (value.asks_firewall() || !self.spared.contains(frontend))
                    && is_virtual(frontend, maps, &self.host_addresses)
            });
            let vips = frontends.map(|(frontend, _)| frontend.addr.to_ip());
            plan.question_routes = Planned::Exactly(QuestionRoutes {
                asker: self.asker,
                vips: vips.collect(),
                needs_hidden_routes: self.needs_hidden_routes,
            });
        }
        plan
    }

    /// Records the kind of the end point, and what the host lacks of the last plan.
    pub(super) fn record_outcome(&mut self, writer: &HostWriter, datapath: &Datapath) {
        let ends_in_table = datapath.do_questions_end_in_table().or(self.ends_in_table);
        if std::mem::replace(&mut self.ends_in_table, ends_in_table) != ends_in_table {
            self.schedule.request_review();
        }
        let of_end_point = writer.find_failure(HostPart::FirewallEndPoint);
        let of_routes = (writer.find_failure(HostPart::QuestionRoutes))
            .filter(|failure| failure.kind == FailureKind::Unsupported);
        [self.end_point_error, self.routes_obstacle] =
            [of_end_point, of_routes].map(|failure| Some(failure?.message.clone()));
    }

    /// Returns the frontends that may ask, now that the last plan is applied.
    pub(super) fn describe_scope(&self, has_own_programs: bool) -> Option<FirewallScope> {
        // A question without a route counts as refused. So the first programs of a host serve nobody until the routes
        // follow them, where they would otherwise serve banned clients.
        let may_ask_for_virtual_ips =
            has_own_programs || self.predecessor != Predecessor::NotAsking;
        // A table that has worked is tried again in each tick, and a race with a reload must not open the frontends.
        let has_end_point = self.end_point_error.is_none() || self.ends_in_table.is_some();
        (self.is_active() && has_end_point).then(|| FirewallScope {
            spared_frontends: Arc::clone(&self.spared),
            includes_virtual_ips: self.last_stage != FilterStage::Input
                || self.routes_obstacle.is_none() && may_ask_for_virtual_ips,
        })
    }

    /// Returns the command that shows where the questions for `frontend` go, if they miss INPUT.
    pub(crate) fn find_misrouting(&self, frontend: &Frontend) -> Option<&str> {
        let misrouting = self.routing.find_misrouting(frontend.addr.to_ip());
        misrouting.filter(|_| !self.spared.contains(frontend))
    }

    /// Returns why the firewall cannot be asked about any client of `frontend`, or `None` if it is or need not be.
    pub(crate) fn find_obstacle(&self, frontend: &Frontend, maps: &MapImage) -> Option<String> {
        let of_end_point = self
            .end_point_error
            .clone()
            .filter(|_| self.ends_in_table.is_none());
        let of_routes = (self.routes_obstacle.clone())
            .filter(|_| is_virtual(frontend, maps, &self.host_addresses));
        let of_rules = self.reviewed.spared.get(frontend).copied().flatten();
        (of_end_point.or(of_routes)).or_else(|| Some(of_rules?.to_string()))
    }

    /// Returns whether `frontend` serves its ordinary clients without a question, although it asks about others.
    pub(crate) fn is_open_to_neighbours(&self, frontend: &Frontend) -> bool {
        self.reviewed.open_to_neighbours.contains(frontend)
    }

    /// Returns the subnet of an interface that has `client`.
    pub(crate) fn find_subnet(&self, ifindex: u32, client: IpAddr) -> Option<IpNet> {
        let ingress = self
            .network
            .ingresses
            .iter()
            .find(|ingress| ingress.interface.index == ifindex)?;
        ingress
            .subnets
            .iter()
            .find(|subnet| subnet.contains(&client))
            .map(IpNet::trunc)
    }

    /// Returns a finding for each chain that drops clients about which it is not asked, and for a lost end point.
    pub(super) fn list_findings(&self, maps: &MapImage, options: &Options) -> Vec<Finding> {
        // The first review that finds a ban precedes the end point, and so plans no question.
        let is_settled = !self.reviewed.awaits_end_point || self.end_point_error.is_some();
        let mut chains = BTreeSet::new();
        let bypasses = (self.reviewed.bypasses.iter())
            .filter(|(_, bypass)| is_settled && chains.insert(&bypass.rule.chain));
        let findings = bypasses.filter_map(|(frontend, bypass)| {
            findings::report_bypass(frontend, bypass, maps, options)
        });
        let lost_end_point = self
            .end_point_error
            .as_ref()
            .filter(|_| self.ends_in_table.is_some());
        let lost_end_point = lost_end_point.map(|error| {
            Finding::from_error(FindingId::ReconcileFailed, "firewall questions", error)
                .with_grace_period(RECONCILE_GRACE_PERIOD)
        });
        findings.chain(lost_end_point).collect()
    }

    /// Returns whether any frontend may ask.
    fn is_active(&self) -> bool {
        self.reviewed.effects.may_stop
            || self.reviewed.forward_priority.is_some()
            || self.reviewed.may_drop_behind_dnat && self.awaits_first_frontends
            || !self.lingering.is_empty()
    }

    fn record_review(&mut self, reviewed: Reviewed) {
        self.lingering
            .record_change(&self.reviewed, &reviewed, Instant::now());
        self.needs_hidden_routes |= reviewed.effects.needs_local_address;
        self.reviewed = reviewed;
        self.update_spared();
        self.schedule.request_review();
    }

    fn update_spared(&mut self) {
        let mut spared = self.reviewed.list_spared(&self.host_addresses);
        spared.retain(|frontend| !self.lingering.contains(frontend));
        self.spared = Arc::new(spared);
    }

    /// Leaves out what only a dropping rule needs, unless the agent `is_starting`. The review that finds the first such
    /// rule is followed by another.
    fn collect_inputs(&self, maps: &MapImage, is_starting: bool) -> RuleReview {
        let Reviewed {
            may_drop_behind_dnat,
            forward_priority,
            has_bans,
            ..
        } = self.reviewed;
        let needs_frontends = is_starting || may_drop_behind_dnat || self.is_active();
        let needs_backends = self.asker == Asker::ApiServer
            || self.last_stage == FilterStage::BeforeDnat
                && (is_starting
                    || may_drop_behind_dnat
                    || forward_priority.is_some()
                    || !self.lingering.is_empty());
        RuleReview {
            asker: self.asker,
            last_stage: self.last_stage,
            network: self.network.clone(),
            frontends: match needs_frontends {
                true => ServedFrontend::list(maps, &self.host_addresses, needs_backends),
                false => Vec::new(),
            },
            ends_in_table: self.ends_in_table,
            last_forward_priority: forward_priority
                .filter(|_| has_bans)
                .or(self.lingering.forward_priority()),
        }
    }
}

fn is_any_asking(maps: &MapImage) -> bool {
    maps.frontends.values().any(|value| value.asks_firewall())
}

#[cfg(test)]
mod tests;

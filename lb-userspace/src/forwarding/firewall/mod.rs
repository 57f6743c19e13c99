//! Decides which frontends let the host's firewall judge their new flows, and plans what the host needs for those questions.
//! [`lb_common::firewall`] describes the method.
//!
//! A question is always safe, so on a host with a dropping rule each frontend asks until a review has spared it.

mod review;
mod routing;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use lb_common::{AddressRoles, Frontend};
use lb_compile::image::MapImage;
use lb_datapath::{FailureKind, HostPart, HostPlan, HostWriter, Planned};
use lb_linux::net::{
    NetworkSnapshot, QuestionRoutes,
    nftables::{FilterStage, Interface},
};
use lb_model::FirewallScope;

use self::{
    review::{HostFacts, Reviewed, RuleReview},
    routing::QuestionRouting,
};
use crate::{
    host::{links::HostInterfaces, rule_job::CheckJob},
    options::{Options, interfaces::is_discovery_enabled},
    state::apply::AppliedState,
};

/// The interval of reviews. It is below a tick, so that each tick starts one.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct FirewallQuestions {
    /// The last stage that judges a client: INPUT as for a proxy, or the part of PREROUTING that comes before
    /// kube-proxy's DNAT. `None` for the agent of the API server's address, which shares the host with another.
    last_stage: Option<FilterStage>,
    job: CheckJob<RuleReview>,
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
        let is_asking = !options.datapath.serves_api_server;
        Self::with_predecessor(predecessor, is_asking.then_some(last_stage))
    }

    fn with_predecessor(predecessor: Predecessor, last_stage: Option<FilterStage>) -> Self {
        Self {
            last_stage,
            job: CheckJob::default(),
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

    /// Records the host's interfaces and addresses.
    pub(super) fn follow_network(
        &mut self,
        options: &Options,
        snapshot: &NetworkSnapshot,
        links: &HostInterfaces,
    ) {
        let selected = BTreeSet::from_iter(links.interfaces_selected_for_attachment());
        let addresses = || snapshot.addresses.iter().filter(|address| address.global);
        let indices = &addresses().map(|address| address.interface).collect() | &selected;
        let entrances = indices.iter().filter_map(|index| snapshot.links.get(index));
        let entrances = entrances
            .filter(|link| !link.loopback)
            .map(|link| Interface {
                index: link.index,
                name: link.name.clone(),
            });
        let left_out = addresses().filter(|address| {
            !is_discovery_enabled(&options.interfaces) && !selected.contains(&address.interface)
        });
        let subnets =
            left_out.filter_map(|address| ipnet::IpNet::new(address.addr, address.prefix_len).ok());
        self.network = HostFacts {
            entrances: entrances.collect(),
            subnets_without_programs: subnets.collect(),
        };
        let host_addresses = snapshot.host_addresses();
        if host_addresses != self.host_addresses {
            self.spared = Arc::new(self.reviewed.list_spared(&host_addresses));
            self.host_addresses = host_addresses;
        }
        self.routing.follow_network(snapshot);
    }

    /// Reviews the rules on this thread. A start does so before each plan, so that its first packet is judged.
    pub(super) fn review_now(&mut self, maps: &MapImage) {
        let Some(last_stage) = self.last_stage else {
            return;
        };
        let review = self.collect_inputs(last_stage, maps, true);
        match self.job.run_now(review) {
            Ok(reviewed) => self.record_review(reviewed),
            Err(error) => {
                tracing::debug!("reading the host's rules: {error}");
                self.reviewed.effects.may_stop = true;
                self.needs_hidden_routes = true;
            }
        }
    }

    /// Reviews the rules again if they have changed. Returns the parts of the `applied` plan that may be damaged.
    pub(super) fn on_tick(&mut self, maps: &MapImage, applied: &HostPlan) -> Vec<HostPart> {
        let Some(last_stage) = self.last_stage else {
            return Vec::new();
        };
        if let Some(reviewed) = self.job.take_output() {
            self.record_review(reviewed);
        }
        if self.job.is_due(REVIEW_INTERVAL) {
            // Without a dropping rule, the frontends would only cost time. The first one is followed by another review.
            let needs_frontends = self.reviewed.effects.may_stop;
            let review = self.collect_inputs(last_stage, maps, needs_frontends);
            self.job.start(review);
        }
        // `nft flush ruleset` removes an end point that is a table.
        let mut parts = vec![HostPart::FirewallEndPoint];
        let no_routes = QuestionRoutes::default();
        let routes = applied.question_routes.as_known().unwrap_or(&no_routes);
        // A lookup cannot show a hidden route, but a host with those has a table `local` of its own, which is cheap to list.
        if self.routing.look_for_damage(&routes.vips) || routes.needs_hidden_routes {
            parts.push(HostPart::QuestionRoutes);
        }
        parts
    }

    /// Returns the end point and the routes that the `applied` maps or their next version need, as a plan that keeps
    /// everything else. `has_own_programs` says that the same plan has this agent's programs.
    pub(super) fn plan_questions(
        &self,
        applied: &AppliedState,
        has_own_programs: bool,
    ) -> HostPlan {
        let mut plan = HostPlan::default();
        let (Some(last_stage), maps) = (self.last_stage, &applied.bpf_map_contents) else {
            return plan;
        };
        let inputs = applied.last_compile_inputs();
        let may_be_asking = inputs.is_none_or(|(_, facts)| facts.firewall_scope.is_some());
        let is_needed = self.reviewed.effects.may_stop || may_be_asking && is_any_asking(maps);
        plan.firewall_end_point = Planned::Exactly(is_needed.then_some(last_stage));
        if is_needed
            && last_stage == FilterStage::Input
            && (has_own_programs || self.predecessor == Predecessor::Asking)
        {
            let frontends = maps.frontends.iter().filter(|(frontend, value)| {
                (value.asks_firewall() || !self.spared.contains(frontend))
                    && self.is_virtual(frontend, maps)
            });
            let vips = frontends.map(|(frontend, _)| frontend.addr.to_ip());
            plan.question_routes = Planned::Exactly(QuestionRoutes {
                vips: vips.collect(),
                needs_hidden_routes: self.needs_hidden_routes,
            });
        }
        plan
    }

    /// Records what the host lacks of the last plan.
    pub(super) fn record_outcome(&mut self, writer: &HostWriter) {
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
        (self.reviewed.effects.may_stop && self.end_point_error.is_none()).then(|| FirewallScope {
            spared_frontends: Arc::clone(&self.spared),
            includes_virtual_ips: self.last_stage != Some(FilterStage::Input)
                || self.routes_obstacle.is_none() && may_ask_for_virtual_ips,
        })
    }

    /// Returns the command that shows where the questions for `frontend` go, if they miss INPUT.
    pub(crate) fn find_misrouting(&self, frontend: &Frontend) -> Option<&str> {
        let misrouting = self.routing.find_misrouting(frontend.addr.to_ip());
        misrouting.filter(|_| !self.spared.contains(frontend))
    }

    /// Returns why the firewall cannot be asked about the clients of `frontend`, or `None` if it is or need not be.
    pub(crate) fn find_obstacle(&self, frontend: &Frontend, maps: &MapImage) -> Option<String> {
        if self.last_stage.is_none() {
            return Some("the agent of the API server's address asks no firewall".to_owned());
        }
        let of_routes = self
            .routes_obstacle
            .clone()
            .filter(|_| self.is_virtual(frontend, maps));
        let of_rules = self.reviewed.spared.get(frontend).copied().flatten();
        (self.end_point_error.clone().or(of_routes)).or_else(|| of_rules.map(str::to_owned))
    }

    fn record_review(&mut self, reviewed: Reviewed) {
        self.spared = Arc::new(reviewed.list_spared(&self.host_addresses));
        self.needs_hidden_routes |= reviewed.effects.needs_local_address;
        self.reviewed = reviewed;
    }

    fn is_virtual(&self, frontend: &Frontend, maps: &MapImage) -> bool {
        let roles = maps.addresses.get(&frontend.addr);
        roles.is_some_and(|roles| !roles.contains(AddressRoles::HOST))
            && !self.host_addresses.contains(&frontend.addr.to_ip())
    }

    fn collect_inputs(
        &self,
        last_stage: FilterStage,
        maps: &MapImage,
        needs_frontends: bool,
    ) -> RuleReview {
        let frontends = maps.frontends.keys().take_while(|_| needs_frontends);
        RuleReview {
            last_stage,
            network: self.network.clone(),
            frontends: frontends
                .map(|frontend| (*frontend, self.is_virtual(frontend, maps)))
                .collect(),
        }
    }
}

fn is_any_asking(maps: &MapImage) -> bool {
    maps.frontends.values().any(|value| value.asks_firewall())
}

#[cfg(test)]
mod tests;

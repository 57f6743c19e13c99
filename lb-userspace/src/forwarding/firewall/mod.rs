//! Decides which frontends let the host's firewall judge their new flows, and prepares the host for those questions.
//! [`lb_common::firewall`] describes the method.
//!
//! A question is always safe, so on a host with a dropping rule each frontend asks until a review has spared it.

mod review;
mod routing;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use anyhow::Context;
use lb_common::{AddressRoles, Frontend};
use lb_compile::image::MapImage;
use lb_datapath::Datapath;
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
    runtime::outdated::Outdated,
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
    phase: Phase,
    /// Whether the programs of a previous agent serve clients.
    has_inherited_frontends: bool,
    routing: QuestionRouting,
    /// Whether any review has found a rule that needs a local address. A later one may see a half-done `ufw reload`, and
    /// the routes would then be missing when the rule is back.
    needs_hidden_routes: bool,
    end_point_error: Option<String>,
    /// Whether an end point may exist, which also holds for that of a previous agent.
    may_have_end_point: bool,
}

/// The steps of a start. The first two write the maps after a review of their own, so that a start leaks no client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The interfaces may have no programs yet, or those of a release that lets the kernel answer ARP probes.
    BeforeAttach,
    Attached,
    Running,
}

impl FirewallQuestions {
    pub(super) fn new(options: &Options, inherited_maps: &MapImage) -> Self {
        let last_stage = match options.config_source.is_plain() {
            true => FilterStage::Input,
            false => FilterStage::BeforeDnat,
        };
        Self {
            last_stage: (!options.datapath.serves_api_server).then_some(last_stage),
            job: CheckJob::default(),
            reviewed: Reviewed::default(),
            spared: Arc::default(),
            network: HostFacts::default(),
            host_addresses: BTreeSet::new(),
            phase: Phase::BeforeAttach,
            has_inherited_frontends: !inherited_maps.frontends.is_empty(),
            routing: QuestionRouting::default(),
            needs_hidden_routes: false,
            end_point_error: None,
            may_have_end_point: true,
        }
    }

    pub(super) const fn record_first_attach(&mut self) {
        self.phase = Phase::Attached;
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

    /// Reacts to a change of the host's routing rules, which may divert questions or expose a hidden route meanwhile.
    pub(crate) fn follow_routing_rules(&mut self) {
        self.routing.follow_rules();
    }

    /// Prepares the host for the frontends in `maps` to ask, and returns those that may. Call it before the maps are
    /// written.
    pub(super) fn prepare_host(
        &mut self,
        maps: &MapImage,
        datapath: &mut Datapath,
    ) -> Option<FirewallScope> {
        let last_stage = self.last_stage?;
        if self.phase != Phase::Running {
            match self.job.run_now(self.collect_inputs(last_stage, maps)) {
                Ok(reviewed) => self.record_review(reviewed),
                Err(error) => {
                    tracing::debug!("reading the host's rules: {error}");
                    self.reviewed.effects.may_stop = true;
                    self.needs_hidden_routes = true;
                }
            }
        }
        if self.phase == Phase::Attached {
            self.phase = Phase::Running;
        }
        self.sync_host(maps, datapath);
        self.describe_scope(maps)
    }

    /// Reads the rules again if they have changed, and repairs the routes and the table.
    pub(super) fn on_tick(&mut self, maps: &MapImage, datapath: &mut Datapath) -> Outdated {
        let Some(last_stage) = self.last_stage else {
            return Outdated::NOTHING;
        };
        let before = self.describe_scope(maps);
        if let Some(reviewed) = self.job.take_output() {
            self.record_review(reviewed);
        }
        if self.job.is_due(REVIEW_INTERVAL) {
            self.job.start(self.collect_inputs(last_stage, maps));
        }
        self.routing.look_for_damage();
        self.sync_host(maps, datapath);
        Outdated::MAPS.when(self.describe_scope(maps) != before)
    }

    /// Gives the host the end point and the routes that `maps` or their next version need, and no others.
    pub(super) fn sync_host(&mut self, maps: &MapImage, datapath: &mut Datapath) {
        let Some(last_stage) = self.last_stage else {
            return;
        };
        if !self.reviewed.effects.may_stop && (!self.may_have_end_point || !is_any_asking(maps)) {
            if self.may_have_end_point {
                let detached = datapath.detach_firewall_end_point().map_err(Into::into);
                record_error(&mut self.end_point_error, detached);
                self.may_have_end_point = self.end_point_error.is_some();
                self.routing.forget_routes();
            }
            return;
        }
        self.may_have_end_point = true;
        let attached = datapath.attach_firewall_end_point(last_stage);
        let attached =
            attached.context("this kernel has neither netfilter BPF links nor nftables' `socket`");
        record_error(&mut self.end_point_error, attached);
        if last_stage != FilterStage::Input
            || self.end_point_error.is_some()
            || !self.may_add_routes(maps)
        {
            return;
        }
        let frontends = maps.frontends.iter().filter(|(frontend, value)| {
            (value.asks_firewall() || !self.spared.contains(frontend))
                && self.is_virtual(frontend, maps)
        });
        self.routing.sync(QuestionRoutes {
            vips: frontends
                .map(|(frontend, _)| frontend.addr.to_ip())
                .collect(),
            needs_hidden_routes: self.needs_hidden_routes,
        });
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
            .routing
            .find_obstacle()
            .filter(|_| self.is_virtual(frontend, maps));
        let of_rules = self.reviewed.spared.get(frontend).copied().flatten();
        (self.end_point_error.clone().or(of_routes)).or_else(|| of_rules.map(str::to_owned))
    }

    fn record_review(&mut self, reviewed: Reviewed) {
        self.spared = Arc::new(reviewed.list_spared(&self.host_addresses));
        self.needs_hidden_routes |= reviewed.effects.needs_local_address;
        self.reviewed = reviewed;
    }

    fn describe_scope(&self, maps: &MapImage) -> Option<FirewallScope> {
        // A question without a route counts as refused. So the first programs serve nobody until the routes follow
        // them, where they would otherwise serve banned clients.
        let may_ask_for_virtual_ips = !self.has_inherited_frontends || self.may_add_routes(maps);
        (self.reviewed.effects.may_stop && self.end_point_error.is_none()).then(|| FirewallScope {
            spared_frontends: Arc::clone(&self.spared),
            includes_virtual_ips: self.last_stage != Some(FilterStage::Input)
                || self.routing.find_obstacle().is_none() && may_ask_for_virtual_ips,
        })
    }

    fn may_add_routes(&self, maps: &MapImage) -> bool {
        self.phase != Phase::BeforeAttach || self.has_inherited_frontends && is_any_asking(maps)
    }

    fn is_virtual(&self, frontend: &Frontend, maps: &MapImage) -> bool {
        let roles = maps.addresses.get(&frontend.addr);
        roles.is_some_and(|roles| !roles.contains(AddressRoles::HOST))
            && !self.host_addresses.contains(&frontend.addr.to_ip())
    }

    fn collect_inputs(&self, last_stage: FilterStage, maps: &MapImage) -> RuleReview {
        // Without a dropping rule, the frontends would only cost time. The first one is followed by another review.
        let needs_frontends = self.reviewed.effects.may_stop || self.phase != Phase::Running;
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

/// Stores the error of a step that each tick repeats, and logs it if it is new.
fn record_error(last_error: &mut Option<String>, result: anyhow::Result<()>) {
    let error = result.err().map(|error| format!("{error:#}"));
    if let Some(error) = error
        .as_ref()
        .filter(|error| last_error.as_ref() != Some(error))
    {
        tracing::warn!("asking the host's firewall: {error}");
    }
    *last_error = error;
}

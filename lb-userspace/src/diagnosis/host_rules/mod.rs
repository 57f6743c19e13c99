//! Reads what the host's filter rules and routes do with clients: with each that has failed, and with an
//! ordinary one of every frontend.

mod bypassed;
mod containers;
mod faults;
mod paths;
pub(crate) mod preview;
mod shut;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{BackendId, Protocol, firewall::RefusedContainer, internal::frontend_alias_prefix};
use lb_findings::Finding;
use lb_linux::net::nftables::{EPHEMERAL_PORT, FilterTracer, PacketKind};
use lb_model::ServiceName;
use lb_source::ConfigSource;

pub(crate) use self::faults::{ClientPath, FaultKind, HostFault, list_entrances};
use self::{
    bypassed::ForwardedFrontend,
    containers::{Refusal, RefusedContainers},
    paths::Host,
};
use crate::{
    forwarding::firewall::{FirewallQuestions, findings::extend_remedy_by_kube_proxy},
    host::{
        links::HostInterfaces,
        rule_job::{CheckJob, RuleCheck},
    },
    options::Options,
    state::apply::AppliedState,
};

const FRONTEND_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const REMEDY_IN_CLUSTER: &str = "put the allowed clients into loadBalancerSourceRanges";

/// The index of a service, and one of its backends.
pub(crate) type ServiceBackend = (u32, BackendId);

#[derive(Default)]
pub(crate) struct HostRules {
    frontend_job: CheckJob<FrontendCheck>,
    frontend_report: FrontendReport,
    client_job: CheckJob<ClientCheck>,
    faults_of_failed_clients: BTreeMap<ServiceBackend, HostFault>,
    refused_containers: RefusedContainers,
}

#[derive(PartialEq)]
struct FrontendCheck {
    host: Host,
    /// The interfaces with the programs, each with whether it faces clients.
    entrances: Vec<(u32, bool)>,
    /// The frontends, each with the path of an ordinary client to its local backend.
    frontends: Vec<(ForwardedFrontend, Option<ClientPath>)>,
    /// An alias with each port on which the node's processes reach a UDP service.
    aliases: BTreeSet<SocketAddr>,
    refusals: Vec<Refusal>,
    /// The remedy for a chain that has another effect with Naru, if it is not the usual one.
    remedy_in_cluster: Option<String>,
}

#[derive(Default)]
struct FrontendReport {
    findings: Vec<Finding>,
    /// The faults that an ordinary client would meet, each with the time at which it was first read.
    faults: BTreeMap<(IpAddr, ServiceName), (HostFault, Instant)>,
    /// Whether the replies of all backends of a VIP miss reverse NAT.
    do_replies_bypass: BTreeMap<IpAddr, bool>,
    /// The virtual IPs of which the firewall shuts every frontend.
    shut_vips: BTreeSet<IpAddr>,
}

#[derive(PartialEq)]
struct ClientCheck(Host, BTreeMap<ServiceBackend, ClientPath>);

impl HostRules {
    pub(crate) fn collect_results(&mut self) {
        if let Some(faults) = self.client_job.take_output() {
            self.faults_of_failed_clients = faults;
        }
        if let Some(mut report) = self.frontend_job.take_output() {
            for (frontend, (_, since)) in &mut report.faults {
                *since = self
                    .frontend_report
                    .faults
                    .get(frontend)
                    .map_or(*since, |(_, earlier)| *earlier);
            }
            self.frontend_report = report;
        }
    }

    pub(crate) fn record_refused_container(&mut self, sample: Option<RefusedContainer>) {
        self.refused_containers
            .record_sample(sample, Instant::now());
    }

    pub(crate) fn start_checks(
        &mut self,
        options: &Options,
        links: &HostInterfaces,
        (applied, firewall): (&AppliedState, &FirewallQuestions),
        failed_clients: BTreeMap<ServiceBackend, ClientPath>,
    ) {
        self.faults_of_failed_clients
            .retain(|key, _| failed_clients.contains_key(key));
        let mut faults = self.faults_of_failed_clients.values();
        if faults.any(HostFault::is_confirmed) || !self.frontend_report.faults.is_empty() {
            self.client_job.invalidate_output();
            self.frontend_job.invalidate_output();
        }
        match failed_clients.is_empty() {
            true => self.client_job.invalidate_output(),
            false => self.client_job.start_if_due(Duration::ZERO, || {
                ClientCheck(Host::describe_node(options, links), failed_clients)
            }),
        }
        let interval = FRONTEND_CHECK_INTERVAL.max(applied.scale_interval_to_services());
        self.frontend_job.start_if_due(interval, || {
            let refusals = self
                .refused_containers
                .list_refusals(firewall, Instant::now());
            FrontendCheck::collect_inputs(options, links, applied, firewall, refusals)
        });
    }

    pub(crate) const fn has_checked_frontends(&self) -> bool {
        self.frontend_job.has_run()
    }

    pub(crate) fn find_fault_of_failed_client(
        &self,
        backend: ServiceBackend,
    ) -> Option<&HostFault> {
        self.faults_of_failed_clients.get(&backend)
    }

    /// Returns the faults that an ordinary client would meet, each with its VIP and service, and its start.
    pub(crate) fn list_predicted_faults(
        &self,
    ) -> impl Iterator<Item = (&(IpAddr, ServiceName), &HostFault, Instant)> {
        let faults = self.frontend_report.faults.iter();
        faults.map(|(frontend, (fault, since))| (frontend, fault, *since))
    }

    pub(crate) fn do_all_replies_bypass(&self, vip: IpAddr) -> bool {
        self.frontend_report.do_replies_bypass.get(&vip) == Some(&true)
    }

    /// Returns the virtual IPs of which the firewall shuts every frontend. Floating addresses are not among them,
    /// because the host's own programs may serve other ports there.
    pub(crate) const fn list_shut_vips(&self) -> &BTreeSet<IpAddr> {
        &self.frontend_report.shut_vips
    }

    /// Returns the findings about rules that shut a frontend, or do not work as they would without Naru.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.frontend_report.findings.iter().cloned()
    }
}

impl RuleCheck for ClientCheck {
    type Output = BTreeMap<ServiceBackend, HostFault>;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<Self::Output> {
        let (Self(host, paths), mut faults) = (self, BTreeMap::new());
        for (&backend, path) in paths {
            faults.extend(path.find_fault(host, tracer)?.map(|fault| (backend, fault)));
        }
        Ok(faults)
    }
}

impl RuleCheck for FrontendCheck {
    type Output = FrontendReport;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<FrontendReport> {
        let (host, mut report, mut findings) = (&self.host, FrontendReport::default(), Vec::new());
        for (forwarded, path) in &self.frontends {
            for &(ingress, faces_clients) in &self.entrances {
                let finding =
                    forwarded.report_bypassed_chain(host, ingress, faces_clients, tracer)?;
                findings.extend(finding.map(|finding| match &self.remedy_in_cluster {
                    Some(remedy) => finding.with_remedy(remedy),
                    None => finding,
                }));
            }
            for refusal in
                (self.refusals.iter()).filter(|refusal| refusal.is_at(&forwarded.frontend))
            {
                let container = refusal.container;
                findings.extend(container.report_refusal(
                    forwarded,
                    refusal.is_recent,
                    host,
                    tracer,
                )?);
            }
            let fault = path
                .as_ref()
                .map_or(Ok(None), |path| path.find_fault(host, tracer))?;
            let (vip, fault) = (
                forwarded.frontend.addr.ip(),
                fault.filter(HostFault::is_confirmed),
            );
            if path.as_ref().is_none_or(|path| path.expects_reply) {
                *report.do_replies_bypass.entry(vip).or_insert(true) &=
                    forwarded.remote_backend.is_none()
                        && fault
                            .as_ref()
                            .is_some_and(|fault| fault.kind == FaultKind::RepliesBypass);
            }
            report.faults.extend(
                fault.map(|fault| ((vip, forwarded.service.clone()), (fault, Instant::now()))),
            );
        }
        let frontends = || self.frontends.iter().map(|(forwarded, _)| forwarded);
        let entrances = Vec::from_iter(self.entrances.iter().map(|(index, _)| *index));
        let shut = shut::report_shut_frontends(frontends(), &entrances, host, tracer)?;
        let mut open = BTreeSet::from_iter(frontends().map(|forwarded| forwarded.frontend));
        for (forwarded, finding) in shut {
            open.remove(&forwarded.frontend);
            report
                .shut_vips
                .extend((!forwarded.is_on_host).then_some(forwarded.frontend.addr.ip()));
            findings.push(finding);
        }
        for frontend in open {
            report.shut_vips.remove(&frontend.addr.ip());
        }
        for &alias in &self.aliases {
            findings.extend(bypassed::report_dropped_alias(alias, host, tracer)?);
        }
        let mut subjects = BTreeSet::new();
        findings.retain(|finding| subjects.insert(finding.subject().map(str::to_owned)));
        Ok(FrontendReport { findings, ..report })
    }
}

impl FrontendCheck {
    fn collect_inputs(
        options: &Options,
        links: &HostInterfaces,
        applied: &AppliedState,
        firewall: &FirewallQuestions,
        refusals: Vec<Refusal>,
    ) -> Self {
        let of_sockets = applied.bpf_map_contents.socket_lb_frontends.keys();
        let udp = of_sockets.filter(|frontend| frontend.protocol == Protocol::Udp as u8);
        let aliases = udp.map(|frontend| {
            let alias = frontend_alias_prefix(frontend.addr.family());
            SocketAddr::new(alias.to_ip(), frontend.port.get())
        });
        let entrances = links.list_interfaces_with_programs().into_iter();
        let inputs = applied.last_compile_inputs().into_iter();
        let frontends = inputs
            .flat_map(|(desired, facts)| bypassed::list_forwarded_frontends(desired, facts))
            .map(|mut forwarded| {
                let key = lb_compile::frontend_key(&forwarded.frontend);
                forwarded.obstacle = firewall.find_obstacle(&key, &applied.bpf_map_contents);
                forwarded.is_open_to_neighbours = firewall.is_open_to_neighbours(&key);
                forwarded.misrouting = firewall.find_misrouting(&key).map(str::to_owned);
                let path = build_path_of_ordinary_client(&forwarded, links, applied);
                (forwarded, path)
            });
        Self {
            host: Host::describe_node(options, links),
            entrances: entrances
                .map(|index| (index, links.is_client_facing(index)))
                .collect(),
            frontends: frontends.collect(),
            aliases: aliases.collect(),
            refusals,
            remedy_in_cluster: matches!(options.config_source, ConfigSource::Cluster(_))
                .then(|| extend_remedy_by_kube_proxy(REMEDY_IN_CLUSTER, options)),
        }
    }
}

/// Returns the path from the first other address of the LAN. All nodes judge their rules by it, so that a
/// ban or an allow list moves no VIP.
fn build_path_of_ordinary_client(
    forwarded: &ForwardedFrontend,
    links: &HostInterfaces,
    applied: &AppliedState,
) -> Option<ClientPath> {
    let (backend, frontend) = (forwarded.local_backend?, forwarded.frontend);
    let (vip, (_, facts)) = (frontend.addr.ip(), applied.last_compile_inputs()?);
    let subnets = links
        .interfaces_allowed_to_announce_vip(vip)
        .flat_map(|(_, index)| links.list_subnets_of(index));
    let subnets = subnets.filter(|subnet| match subnet.addr() {
        IpAddr::V4(_) => vip.is_ipv4(),
        IpAddr::V6(ip) => vip.is_ipv6() && !ip.is_unicast_link_local(),
    });
    let lan = subnets.min_by_key(|subnet| !subnet.contains(&vip))?;
    let client = lan.hosts().find(|ip| {
        ![vip, backend.ip(), lan.network()].contains(ip) && !facts.host_addresses.contains(ip)
    })?;
    faults::is_in_ranges(&forwarded.source_ranges, client.into()).then(|| ClientPath {
        client: (client, EPHEMERAL_PORT).into(),
        frontend,
        backend,
        entrances: list_entrances(links, client, vip),
        source_ranges: forwarded.source_ranges.clone(),
        kind: PacketKind::First,
        expects_reply: frontend.protocol != Protocol::Udp,
        served_client: None,
    })
}

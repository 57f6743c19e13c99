//! Signals for operators and external load balancers: findings, Kubernetes' status objects and Events,
//! the notify program, and health ports. Nothing here changes what the node forwards or announces.

mod health_node_port;
mod health_ports;
mod healthz;
mod kubernetes_status;
mod missing_agents;
mod notify;
mod programs;

use std::time::Instant;

use k8s_openapi::jiff::Timestamp;
use lb_api::{FlowTableStatus, StatusFindings};
use lb_datapath::{Datapath, PinLifetime};
use lb_findings::{Finding, FindingId, FindingRegistry, ReportedFinding};
use lb_group::ownership::AddressMove;
use lb_linux::net::NetworkSnapshot;
use lb_source::ConfigSource;
use tokio::net::TcpListener;

pub(crate) use self::programs::report_restriction;
use self::{
    health_node_port::HealthCheckNodePorts,
    health_ports::HealthPortBinder,
    healthz::HealthzServer,
    kubernetes_status::KubernetesReporter,
    missing_agents::{Group, MissingAgentCheck},
    notify::NotifyHook,
    programs::ProgramInspector,
};
use crate::{
    addresses::ServiceAddresses,
    diagnosis::{
        flow_table::FlowTableMonitor,
        host_ports::{self, HostPorts},
        misconfigurations::{self, MisconfigurationCheck},
    },
    forwarding::{LocalNode, MapChange},
    host::links::HostInterfaces,
    options::Options,
    peers::members::GossipState,
    runtime::{log_writer, outdated::Outdated},
    state::apply::AppliedState,
    vips::{Vips, floating::FloatingAddresses, unreached},
};

/// Watches the node, and tells others what it sees.
pub(crate) struct Monitor {
    findings: FindingRegistry,
    findings_updated_at: Instant,
    /// The findings as this node gossips them.
    gossiped_findings: Vec<ReportedFinding>,
    misconfigurations: MisconfigurationCheck,
    host_ports: HostPorts,
    flow_table: FlowTableMonitor,
    pin_lifetime: PinLifetime,
    /// The effect of the memory limit that the agent has started with, if it has one.
    pub(crate) memory_limit_finding: Option<Finding>,
    health_check_node_ports: HealthCheckNodePorts,
    /// Serves `/healthz` and `/livez` in place of kube-proxy.
    healthz_server: HealthzServer,
    /// `None` if the configuration comes from files or flags.
    kubernetes: Option<KubernetesReporter>,
    /// `None` unless a DaemonSet runs the agents.
    missing_agents: Option<MissingAgentCheck>,
    notify_hook: Option<NotifyHook>,
    programs: ProgramInspector,
}

impl Monitor {
    pub(crate) fn start(
        options: &Options,
        floating: &FloatingAddresses,
        datapath: &mut Datapath,
        pin_lifetime: PinLifetime,
    ) -> Self {
        let (name, proxy) = (&options.node_name, &options.kube_proxy_detector);
        let notify_hook = options.notify_program.clone().map(|program| {
            // The previous agent may have lost a floating address without reporting it.
            let inherited_vips = datapath.services.arp_ndp_addresses().into_keys();
            NotifyHook::start(
                program,
                name.clone(),
                inherited_vips.chain(floating.configured_ips()).collect(),
            )
        });
        let port_binder = HealthPortBinder::new(proxy.as_ref(), datapath);
        let healthz_server = HealthzServer::new(port_binder.clone(), proxy.clone());
        Self {
            findings: FindingRegistry::new(name.clone()),
            findings_updated_at: Instant::now(),
            gossiped_findings: Vec::new(),
            misconfigurations: MisconfigurationCheck::default(),
            host_ports: HostPorts::default(),
            flow_table: FlowTableMonitor::default(),
            pin_lifetime,
            memory_limit_finding: None,
            health_check_node_ports: HealthCheckNodePorts::new(
                port_binder,
                healthz_server.subscribe_to_heartbeats(),
            ),
            healthz_server,
            kubernetes: match &options.config_source {
                ConfigSource::Cluster(cluster) => {
                    Some(KubernetesReporter::start(cluster.clone(), name.clone()))
                }
                _ => None,
            },
            missing_agents: match (&options.config_source, &options.daemon_set) {
                (ConfigSource::Cluster(cluster), Some(daemon_set)) => Some(
                    MissingAgentCheck::start(cluster.clone(), daemon_set.clone()),
                ),
                _ => None,
            },
            notify_hook,
            programs: ProgramInspector::default(),
        }
    }

    pub(crate) fn serve_healthz(&mut self, listener: TcpListener) {
        self.healthz_server.serve(listener);
    }

    /// Lets the notify program finish its pending calls.
    pub(crate) async fn shut_down(&mut self) {
        if let Some(hook) = self.notify_hook.take() {
            hook.shut_down().await;
        }
    }

    /// Returns the usage of the flow table. `None` until the first scan has finished.
    pub(crate) fn flow_table_status(&self) -> Option<FlowTableStatus> {
        self.flow_table.status.clone()
    }

    /// Looks for settings of the host that keep packets from the backends that the maps now have.
    pub(crate) fn on_maps_written(
        &mut self,
        change: &MapChange,
        node: &LocalNode,
        snapshot: &NetworkSnapshot,
    ) {
        self.misconfigurations.check_or_defer(
            &node.options,
            &node.host,
            &node.peers,
            &node.applied,
            snapshot,
            change.concerns_only_endpoints,
        );
    }

    /// Serves the health check node ports of the applied services. Returns a finding for each failure.
    pub(crate) fn sync_health_ports(&mut self, applied: &AppliedState) -> Vec<Finding> {
        let inputs = applied.last_compile_inputs();
        inputs.map_or_else(Vec::new, |(desired, facts)| {
            self.health_check_node_ports.sync_servers(desired, facts)
        })
    }

    /// Tells Kubernetes and the notify program what this node announces now.
    pub(crate) fn on_announced(&self, moves: &[AddressMove], node: &LocalNode, vips: &Vips) {
        if let Some(kubernetes) = &self.kubernetes {
            kubernetes.publish_address_moves(moves, &node.options, &node.addresses);
        }
        self.publish_kubernetes_status(
            node.host.links(),
            node.peers.gossip(),
            &node.addresses,
            vips,
        );
        if let Some(hook) = &self.notify_hook {
            let claimed = vips.ownership().announced_addresses().keys().copied();
            let claimed = claimed.filter(|ip| !node.options.snat.dedicated_addresses.contains(ip));
            // Floating addresses stay on their interfaces while this node looks for its peers.
            let held = vips.floating().installer.count_installs_by_address();
            let claimed = claimed.map(|ip| (ip, 0)).chain(held);
            let outlasted = vips
                .ownership()
                .collect_gain_counts(|gains| gains.outlasted);
            hook.update_state(claimed.collect(), outlasted, &node.applied.desired.services);
        }
    }

    pub(crate) fn publish_kubernetes_status(
        &self,
        links: &HostInterfaces,
        gossip: &GossipState,
        addresses: &ServiceAddresses,
        vips: &Vips,
    ) {
        if let Some(kubernetes) = &self.kubernetes {
            kubernetes.publish_status(links, gossip, addresses, vips);
        }
    }

    /// Polls the flow table and the sysctls. `snapshot` has the host's network, unless that could not be read.
    pub(crate) fn on_tick(
        &mut self,
        node: &LocalNode,
        snapshot: Option<&NetworkSnapshot>,
        datapath: &mut Datapath,
    ) -> Outdated {
        let maps = &node.applied.bpf_map_contents;
        self.healthz_server
            .record_heartbeat(node.source.is_node_being_removed(&node.options.node_name));
        self.flow_table.poll(datapath, maps);
        self.programs.poll(&node.options, &node.applied.desired);
        if node.options.config_source.is_plain() {
            self.host_ports.poll(
                &node.applied.desired,
                node.applied.last_compile_inputs().map(|(_, facts)| facts),
                datapath.stats().take_dropped_destination(),
            );
        }
        if let Some(snapshot) = snapshot {
            self.misconfigurations.run_deferred_check_if_due(
                &node.options,
                &node.host,
                &node.peers,
                &node.applied,
                snapshot,
            );
        }
        // The reconcile reports why the network cannot be read.
        Outdated::MAPS.when(snapshot.is_none() || self.misconfigurations.has_sysctl_changed())
    }

    /// Returns whether enough time has passed to collect the findings again unasked.
    pub(crate) fn are_findings_due(&self, applied: &AppliedState) -> bool {
        self.findings_updated_at.elapsed() >= applied.scale_interval_to_services()
    }

    /// Replaces the findings with those of the other components and the monitor's own. Returns whether
    /// the gossiped ones have changed.
    pub(crate) fn update_findings(
        &mut self,
        mut findings: Vec<Finding>,
        node: &LocalNode,
        vips: &Vips,
    ) -> bool {
        if let Some(check) = &self.missing_agents {
            let gossip = node.peers.gossip();
            check.select_absent_nodes(gossip, &node.source);
            let group = Group {
                desired: &node.applied.desired,
                ignores_exclude_label: node.options.ignore_exclude_from_lb_label,
                is_known: &|name| gossip.is_known_peer(name),
            };
            check.amend_findings(&mut findings, &group);
        }
        let attempts = &vips.diagnosis().attempts;
        let failing_backends: Vec<Finding> = attempts.list_findings().collect();
        let do_clients_fail = failing_backends.iter().any(Finding::is_trouble);
        if do_clients_fail {
            findings.extend(misconfigurations::report_strict_rp_filter(
                node.host.links(),
            ));
        }
        // A link that is down is the likeliest cause of missing and failing backends.
        let lacks_backends = do_clients_fail
            || findings
                .iter()
                .any(|finding| finding.id() == FindingId::NoBackend && finding.is_trouble());
        // The findings about virtual IPs name their links, but a frontend on the host's own address has none.
        let names_link = |finding: &Finding| {
            [FindingId::LinkDown, FindingId::FloatingLinkDown].contains(&finding.id())
        };
        if lacks_backends
            && !findings.iter().any(names_link)
            && let Some(backend) = node.host.list_unplugged_backends().first()
        {
            let cause = format!("the interface that leads to the backend {backend} has no carrier");
            findings.push(Finding::new(FindingId::LinkDown, backend, cause));
        }
        let weigh = |finding: Finding| match finding.id() {
            FindingId::LinkDown => finding.demote_unless(lacks_backends),
            _ => finding,
        };
        let proxy = node.options.kube_proxy_detector.as_ref();
        let leftover_rules =
            proxy.and_then(|proxy| proxy.report_leftover_kube_proxy_rules(&node.applied.desired));
        let findings = findings
            .into_iter()
            .map(weigh)
            .chain(failing_backends)
            .chain(self.misconfigurations.list_findings())
            .chain(self.host_ports.list_findings())
            .chain(self.flow_table.list_findings())
            .chain(self.programs.list_findings())
            .chain(self.notify_hook.iter().flat_map(NotifyHook::list_findings))
            .chain(unreached::report_addresses_outside_subnets(
                &node.options,
                node.host.links(),
                &node.applied,
                vips,
                attempts,
            ))
            .chain(unreached::report_unannounced_external_ips(
                &node.addresses,
                &node.applied,
                vips,
                attempts,
            ))
            .chain(unreached::report_unused_routes(vips, attempts))
            .chain((self.pin_lifetime == PinLifetime::MountNamespace).then(report_private_pins))
            .chain(leftover_rules)
            .chain(
                proxy
                    .zip(node.addresses.assigner().find_service_asking_for_proxy())
                    .and_then(|(proxy, service)| proxy.report_missing_proxy(service)),
            )
            .chain(self.memory_limit_finding.clone())
            .chain(log_writer::report_lost_lines())
            .collect::<Vec<_>>();
        let findings =
            host_ports::advise_on_servers_in_other_family(findings, &node.applied.desired);
        self.findings_updated_at = Instant::now();
        let has_changed = self
            .findings
            .replace_all(findings, (self.findings_updated_at, Timestamp::now()));
        if has_changed {
            self.gossiped_findings = self.findings.list_findings_to_gossip();
        }
        if let Some(kubernetes) = &mut self.kubernetes {
            kubernetes.derive_problems(&self.findings, node.peers.gossip(), &node.addresses, vips);
        }
        has_changed
    }

    pub(crate) fn has_reported(&self, finding: &Finding) -> bool {
        self.findings.find_start(finding).is_some()
    }

    /// Makes the next update log every finding, as the answer to a reload.
    pub(crate) fn forget_logged_findings(&mut self) {
        self.findings.forget_logged_findings();
    }

    pub(crate) fn list_findings_to_gossip(&self) -> Vec<ReportedFinding> {
        self.gossiped_findings.clone()
    }

    /// Returns the findings of this node and of its peers.
    pub(crate) fn list_group_findings(&self, gossip: &GossipState) -> StatusFindings {
        StatusFindings::new(
            self.findings.list_findings(),
            gossip.list_findings_of_peers(),
        )
    }
}

fn report_private_pins() -> Finding {
    let cause = "the BPF file system at /sys/fs/bpf exists only in this container or mount namespace, so \
                 balancing and all connections end with it";
    Finding::about_this_node(FindingId::PinsPrivate, cause)
}

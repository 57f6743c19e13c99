//! Collects the warnings and the client-affecting problems that `naru status` shows.

use std::{cell::LazyCell, collections::BTreeSet, net::IpAddr, time::Instant};

use lb_common::Family;
use lb_model::{EndpointCondition, Service, ServiceName, TrafficPolicy};
use lb_node::compile::image::MapEntryShortage;

use crate::{
    agent::{
        monitor::warnings::describe_strict_rp_filter, peer::addresses::NodeNamesByEndpointIp,
        replication::FlowReplication, state::AgentState,
    },
    control::{Problem, ProblemKind},
    kube_proxy::ServiceProxyHandle,
    log_writer,
};

/// Maximum number of backends listed in the message about a service that has no usable backend.
const MAX_LISTED_BACKENDS: usize = 3;

impl AgentState {
    /// Returns the warnings of all components, for `naru status`.
    pub(crate) fn collect_warnings(&self) -> Vec<String> {
        let failures = self.warnings.reconcile_failures.iter();
        let failures = failures.chain(&self.forwarding_peers.neighbour_refresh_error);
        let failures = failures.chain(&self.gossip.key_reload_error);
        let failures = failures.chain(&self.pod_veths.problems);
        let failures = failures.chain(&self.affinity_renewal.failure_warning);
        let failures = failures.chain(&self.conntrack_limits.raise_failure_warnings);
        let failures = failures.chain(self.links.hook_faults.values());
        let failures = failures.chain(&self.hook_monitor.errors);
        let failures = failures.chain(&self.warnings.misconfigurations).cloned();
        let failures = failures
            .chain(self.state_writer.warning_if_write_fails_or_hangs())
            .chain(log_writer::lost_log_lines_warning());
        let failures = failures.chain(self.gossip.list_warnings(&self.config_source));
        let failures = failures.chain(
            self.flow_replication
                .iter()
                .flat_map(FlowReplication::list_warnings),
        );
        let other_warnings = self
            .address_assigner
            .assignment_warnings()
            .chain(self.backend_health.unrunnable_check_warning())
            .chain(self.drained_but_missing_backend_warnings());
        let conflicts = self.list_address_conflicts().map(|(_, message, _)| message);
        let conflicts = conflicts.chain(self.unresponsive_vip_owner_warnings());
        let ownerless = self
            .ownership
            .list_addresses_without_elected_node(Instant::now());
        let conflicts = conflicts.chain(ownerless.map(|(_, reason)| reason));
        let probe_failures = self
            .path_prober
            .failing_vips()
            .map(|(_, reason)| reason.to_owned());
        let other_warnings = other_warnings
            .chain(self.ownership.list_election_disagreements(Instant::now()))
            .chain(self.vip_eligibility.link_down_warnings())
            .chain(
                self.floating_addresses
                    .list_warnings(&self.options.node_name, &self.gossip),
            )
            .chain(self.floating_addresses.checks.unrunnable_check_warnings())
            .chain(conflicts);
        let other_warnings = other_warnings
            .chain(probe_failures)
            .chain(self.flow_table_monitor.warnings())
            .chain(self.dhcp_leases.renewal_warnings());
        let proxy = self.options.kube_proxy_detector.as_ref();
        let other_warnings = other_warnings
            .chain(proxy.and_then(ServiceProxyHandle::leftover_kube_proxy_rules_warning));
        let outages = self.bgp.session_outages().map(|outage| outage.message);
        let outages = outages.chain(self.bgp.bfd_warnings());
        let outages = outages.chain(
            self.bgp
                .list_vips_without_route()
                .map(|(_, message)| message),
        );
        let shortages = self.applied.describe_map_entry_shortages().into_iter();
        let failures = failures.chain(shortages.map(|(_, _, message)| message));
        failures.chain(other_warnings).chain(outages).collect()
    }

    /// Returns the addresses that this node could announce but for which another host answers ARP or
    /// NDP. Each comes with a message, and with that host's name if it is a node. Leaves out members
    /// whose agent has stopped answering gossip: such a node has kept its address, and still serves the
    /// clients.
    pub(crate) fn list_address_conflicts(
        &self,
    ) -> impl Iterator<Item = (IpAddr, String, Option<&String>)> {
        let electable = LazyCell::new(|| self.list_addresses_needing_owner_election());
        let failed_members = &self.gossip.membership_view.failed_members;
        self.ownership
            .list_conflicts(Instant::now())
            .filter(move |(ip, _, node)| {
                electable.contains(ip) && node.is_none_or(|node| !failed_members.contains(node))
            })
    }

    /// Returns a warning for each node that answers for VIPs while its agent is not heard.
    fn unresponsive_vip_owner_warnings(&self) -> impl Iterator<Item = String> {
        let nodes = self
            .ownership
            .list_conflicts(Instant::now())
            .filter_map(|(.., node)| node);
        let failed_members = &self.gossip.membership_view.failed_members;
        let owners: BTreeSet<&String> = nodes
            .filter(|node| failed_members.contains(*node))
            .collect();
        owners.into_iter().map(|node| {
            format!(
                "{node} keeps answering for its addresses, but its agent is not heard; check that it \
                 runs, and that no firewall drops gossip between the nodes"
            )
        })
    }

    /// Returns a problem for each backend and floating address whose clients get no answer.
    fn list_failing_backends(&self) -> impl Iterator<Item = Problem> {
        let candidacies = self.vip_eligibility.candidacy_by_floating_address.iter();
        let unplugged = candidacies.filter_map(|(&ip, candidacy)| {
            let fault = candidacy.link_fault.as_ref().filter(|_| candidacy.first_ip_of_group == ip)?;
            let message = format!(
                "{fault}, so neither this host nor the clients behind it reach {ip}; check the cable and `ip link`"
            );
            Some((ip, message))
        });
        let floating = self
            .floating_addresses
            .list_held_addresses_with_failing_check()
            .chain(unplugged)
            .map(|(ip, message)| Problem {
                kind: ProblemKind::ClientsFail,
                affected_object: ip.to_string(),
                message,
            });
        let rp_filter = LazyCell::new(|| describe_strict_rp_filter(&self.links));
        self.connection_attempt_monitor
            .problems()
            .map(move |mut problem| {
                if let Some(rp_filter) = &*rp_filter {
                    problem.message = format!("{}. Also, {rp_filter}", problem.message);
                }
                problem
            })
            .chain(floating)
    }

    /// Returns a warning for each backend that was drained with `naru drain` but no longer exists.
    /// If it returned, it would unexpectedly still be drained.
    fn drained_but_missing_backend_warnings(&self) -> impl Iterator<Item = String> {
        let stale = self.persisted.drained_backends.iter();
        let stale = stale.filter(|target| !target.matches_any_endpoint(&self.applied.desired));
        stale.map(|target| {
            format!(
                "{target} is drained, but there is no such backend now; if it returns, it takes no \
                 new flows; `naru drain {target} --undo` removes the entry"
            )
        })
    }

    /// Returns the problems that keep clients from being served: refused Services, services
    /// without a backend, lost hooks, silent links, VIPs and backends that do not answer, and BGP
    /// outages.
    pub(crate) fn collect_problems_affecting_clients(&self) -> Vec<Problem> {
        let services = self.applied.desired.services.iter();
        let hosts = self
            .node_addresses
            .infer_endpoint_node_names(&self.gossip, &self.config_source);
        let unserved = services.filter_map(|(name, service)| {
            service.protocol()?;
            let message = match service.has_usable_endpoint() {
                true => explain_family_without_backend(name, service)?,
                false => self.explain_no_usable_backend(name, service, &hosts),
            };
            Some(Problem {
                kind: ProblemKind::NoBackend,
                affected_object: name.to_string(),
                message,
            })
        });
        let ownerless = self
            .ownership
            .list_addresses_without_elected_node(Instant::now());
        let ownerless = ownerless.map(|(ip, reason)| {
            let local_reason = self.vip_eligibility.explain_fault(ip, &self.path_prober);
            let local_reason =
                local_reason.map_or_else(String::new, |reason| format!(". On this node, {reason}"));
            (
                ip,
                format!("{reason}; `naru owner {ip}` shows each node{local_reason}"),
            )
        });
        let probe_failures = self.path_prober.failing_vips();
        let probe_failures =
            probe_failures.filter(|(ip, _)| self.ownership.announced_addresses().contains_key(ip));
        let probe_failures = probe_failures.map(|(ip, reason)| (ip, reason.to_owned()));
        // A node that answers for an address serves its clients, whichever program answers there.
        let conflicts = self.list_address_conflicts();
        let conflicts =
            conflicts.filter_map(|(ip, message, node)| node.is_none().then_some((ip, message)));
        let unrouted = self.bgp.list_vips_without_route();
        let unrouted = unrouted.filter(|(ip, _)| !self.bgp.is_on_link(*ip));
        let unanswered = ownerless
            .chain(conflicts)
            .chain(probe_failures)
            .chain(unrouted)
            .chain(self.list_vips_that_no_node_advertises())
            .chain(self.list_unserved_node_addresses())
            .chain(self.bgp.list_unserved_vips_in_aggregates());
        let with_backend =
            LazyCell::new(|| BTreeSet::from_iter(self.list_vips_with_usable_backend()));
        let unanswered = unanswered.filter(|(ip, _)| {
            self.vip_eligibility
                .candidacy_by_floating_address
                .contains_key(ip)
                || with_backend.contains(ip)
        });
        let dhcp_clients = &self.address_assigner.dhcp_clients;
        let unanswered =
            unanswered.chain(self.dhcp_leases.list_addresses_of_lost_leases(dhcp_clients));
        let unanswered = unanswered.map(|(ip, text)| Problem {
            kind: ProblemKind::VipUnanswered,
            affected_object: ip.to_string(),
            message: text,
        });
        let outages = self
            .bgp
            .session_outages()
            .filter(|outage| outage.leaves_vip_unadvertised);
        let outages = outages.map(|outage| Problem {
            kind: ProblemKind::BgpSessionDown,
            affected_object: outage.peer_name,
            message: outage.message,
        });
        let lost_hooks = self.links.hook_faults.iter().filter_map(|(index, fault)| {
            Some(Problem {
                kind: ProblemKind::HookLost,
                affected_object: self.links.by_index.get(index)?.name.clone(),
                message: fault.clone(),
            })
        });
        // An uplink that is down is the likeliest cause of these, so the message names it first.
        let link_down = self.vip_eligibility.link_down_warnings().next();
        let name_link = |mut problem: Problem| {
            if let Some(link_down) = &link_down {
                problem.message = format!("{link_down}. Also, {}", problem.message);
            }
            problem
        };
        self.bpf_map_capacity_problems()
            .chain(self.config_source.unserved_gateways.clone())
            .chain(lost_hooks)
            .chain(self.silent_interface_monitor.problems())
            .chain(unserved.map(name_link))
            .chain(unanswered)
            .chain(self.list_failing_backends().map(name_link))
            .chain(outages)
            .collect()
    }

    /// Returns each VIP that is the address of a node that cannot serve it, with a message. No other node
    /// can take such an address.
    fn list_unserved_node_addresses(&self) -> Vec<(IpAddr, String)> {
        let groups = self.address_assigner.build_vip_groups();
        let mut unserved = Vec::new();
        for (name, node) in self.config_source.nodes() {
            for (&ip, group) in node
                .addresses
                .iter()
                .filter_map(|ip| groups.get_key_value(ip))
            {
                let is_local = group.external_traffic_policy == TrafficPolicy::Local;
                let fault = if self.gossip.is_node_down(name) {
                    "which is down; bring it back"
                } else if is_local && !group.has_serving_endpoint_on(name) {
                    "which has no pod of its Service, and externalTrafficPolicy is Local; run a pod there"
                } else {
                    continue;
                };
                let message = format!(
                    "{ip} is the address of node {name}, {fault}, or use an address that can move"
                );
                unserved.push((ip, message));
            }
        }
        unserved
    }

    /// Returns a problem for each Service that does not fit into the BPF maps, and for each lack of map
    /// entries that affects clients.
    fn bpf_map_capacity_problems(&self) -> impl Iterator<Item = Problem> {
        let refusals = self.address_assigner.map_capacity_admission.list_refusals();
        let refusals = refusals.map(|(name, message)| (name.to_string(), message));
        let shortages = self.applied.describe_map_entry_shortages().into_iter();
        let shortages = shortages.filter(|(shortage, ..)| *shortage != MapEntryShortage::TableSize);
        let shortages = shortages.map(|(_, name, message)| (name.to_string(), message));
        refusals.chain(shortages).map(|(name, message)| Problem {
            kind: ProblemKind::OverLimit,
            affected_object: name,
            message,
        })
    }

    /// Returns whether any service on the VIP has a usable backend. If none has, the problem is
    /// reported for the services instead of the VIP.
    pub(crate) fn vip_has_usable_backend(&self, ip: IpAddr) -> bool {
        self.list_vips_with_usable_backend().any(|vip| vip == ip)
    }

    fn list_vips_with_usable_backend(&self) -> impl Iterator<Item = IpAddr> {
        let services = self.applied.desired.services.values();
        let usable = services.filter(|service| service.has_usable_endpoint());
        let frontends = usable.flat_map(|service| &service.frontends);
        frontends.map(|frontend| frontend.addr.ip())
    }

    fn explain_no_usable_backend(
        &self,
        name: &ServiceName,
        service: &Service,
        hosts: &NodeNamesByEndpointIp,
    ) -> String {
        let summary =
            format!("{name} has no backend that takes connections, so clients cannot connect");
        if service.endpoints.is_empty() {
            return format!(
                "{summary}: it has no endpoints; start its pods, or correct the \
                 Service's name in its EndpointSlice"
            );
        }
        let is_unready_in_source = |address| {
            let desired = self.address_assigner.desired_with_addresses();
            let endpoint =
                desired.and_then(|desired| desired.services.get(name)?.endpoints.get(&address));
            endpoint.is_some_and(|endpoint| endpoint.condition == EndpointCondition::Unhealthy)
        };
        let details =
            service
                .endpoints
                .iter()
                .take(MAX_LISTED_BACKENDS)
                .map(|(&address, endpoint)| {
                    let mut drained = self.persisted.drained_backends.iter();
                    if let Some(target) =
                        drained.find(|target| target.matches_endpoint(name, address, endpoint))
                    {
                        return format!("{address} is drained (`naru drain {target} --undo`)");
                    }
                    let health = self.backend_health.tracker.get(&(name.clone(), address));
                    let error = health.and_then(|health| health.last_error.as_ref());
                    match (
                        self.endpoint_state_label(name, address, endpoint, hosts),
                        error,
                    ) {
                        ("unhealthy", Some(error)) => format!("{address} is unhealthy ({error})"),
                        ("unhealthy", None) if is_unready_in_source(address) => {
                            format!("{address} is not ready in its EndpointSlice")
                        }
                        ("lost", _) => format!("{address} is on a node that does not answer"),
                        ("ready", _) => format!("{address} has weight 0"),
                        (condition, _) => format!("{address} is {condition}"),
                    }
                });
        let details: Vec<String> = details.collect();
        let omitted_suffix = match service.endpoints.len().saturating_sub(MAX_LISTED_BACKENDS) {
            0 => String::new(),
            omitted => format!(", and {omitted} more"),
        };
        format!(
            "{summary}: {}{omitted_suffix}; bring one back, or add another",
            details.join(", ")
        )
    }
}

/// Returns a message if an external address of `service` has no usable backend of its IP family.
fn explain_family_without_backend(name: &ServiceName, service: &Service) -> Option<String> {
    let has_backend = |family| {
        let mut endpoints = service.endpoints.iter();
        endpoints
            .any(|(address, endpoint)| Family::of(address.ip()) == family && endpoint.is_usable())
    };
    let frontends = service
        .frontends
        .iter()
        .chain(&service.external_ip_frontends);
    let mut addresses = frontends.map(|frontend| frontend.addr.ip());
    let ip = addresses.find(|ip| !has_backend(Family::of(*ip)))?;
    let family = Family::of(ip).name();
    Some(format!(
        "{name} has no {family} backend that takes connections, so clients cannot connect to {ip}; add \
         one, in Kubernetes with ipFamilyPolicy: PreferDualStack on the pods' Service, or remove that address"
    ))
}

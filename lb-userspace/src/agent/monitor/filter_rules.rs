//! Finds the host's filter rules that do not work as they would with kube-proxy.
//!
//! Naru translates a client's packet before netfilter, and sends it to another machine past netfilter. A rule
//! in PREROUTING therefore never sees the virtual IP, and no rule sees the clients of other machines.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use lb_common::{
    Family, Protocol,
    internal::{ALIAS_HOST_BITS, LOOPBACK_IFINDEX, frontend_alias_prefix},
};
use lb_group::findings::{Finding, FindingId};
use lb_model::{Frontend, ServiceName};
use lb_node::{
    compile::is_on_this_node,
    datapath::read_legacy_tables,
    net::nftables::{self, ChainName, FilterStage, FilterTrace, FilterTracer, NewConnection},
};
use lb_source::ConfigSource;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::agent::local_node::LocalNode;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The interval in multiples of the duration of a check, which bounds the CPU time for a large ruleset.
const IDLE_FACTOR: u32 = 30;

/// Checks the rules in the background, whenever they or the services have changed.
#[derive(Default)]
pub(super) struct FilterRuleCheck {
    /// The generation of nftables, if the kernel has that, and the inputs of the last check.
    checked: Option<(Option<u32>, Inputs)>,
    started_at: Option<Instant>,
    last_duration: Duration,
    running: Option<oneshot::Receiver<Self>>,
    findings: Vec<Finding>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Inputs {
    /// The index and the name of each interface that faces clients.
    interfaces: Vec<(u32, String)>,
    frontends: Vec<ForwardedFrontend>,
    /// An alias with each port on which the node's processes reach a UDP service.
    aliases: BTreeSet<SocketAddr>,
    is_in_cluster: bool,
}

/// A frontend that Naru forwards, with one of its backends on this host and one elsewhere.
#[derive(Debug, PartialEq, Eq)]
struct ForwardedFrontend {
    service: ServiceName,
    frontend: Frontend,
    local_backend: Option<SocketAddr>,
    remote_backend: Option<SocketAddr>,
}

impl FilterRuleCheck {
    /// Takes the result of the last check, and starts the next one if it is due, but not within `min_interval`.
    pub(super) fn poll(&mut self, node: &LocalNode, min_interval: Duration) {
        if let Some(mut receiver) = self.running.take() {
            match receiver.try_recv() {
                Ok(done) => *self = done,
                Err(TryRecvError::Empty) => self.running = Some(receiver),
                Err(TryRecvError::Closed) => {}
            }
        }
        let interval = CHECK_INTERVAL
            .max(min_interval)
            .max(self.last_duration * IDLE_FACTOR);
        if self.running.is_some()
            || self
                .started_at
                .is_some_and(|time| time.elapsed() < interval)
        {
            return;
        }
        let (sender, receiver) = oneshot::channel();
        (self.started_at, self.running) = (Some(Instant::now()), Some(receiver));
        let (previous, findings, inputs) = (
            self.checked.take(),
            self.findings.clone(),
            collect_inputs(node),
        );
        tokio::task::spawn_blocking(move || {
            let started_at = Instant::now();
            let outcome = read_legacy_tables().and_then(|legacy_tables| {
                let current = (nftables::read_generation().ok(), inputs);
                // iptables-legacy has no generation.
                let findings = match legacy_tables.is_empty() && previous.as_ref() == Some(&current)
                {
                    true => findings,
                    false => check_rules(
                        FilterTracer::open(current.0.is_some(), &legacy_tables)?,
                        &current.1,
                    )?,
                };
                Ok(Self {
                    checked: Some(current),
                    findings,
                    started_at: Some(started_at),
                    last_duration: started_at.elapsed(),
                    running: None,
                })
            });
            match outcome {
                Ok(done) => drop(sender.send(done)),
                // The rules have changed while they were read.
                Err(error) => tracing::debug!("reading the host's filter rules: {error}"),
            }
        });
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}

fn collect_inputs(node: &LocalNode) -> Inputs {
    let Some((desired, facts)) = node.applied.last_compile_inputs() else {
        return Inputs::default();
    };
    let mut frontends = Vec::new();
    for (name, service) in desired
        .services
        .iter()
        .filter(|(_, service)| !service.is_announced_only)
    {
        for frontend in service.load_balancer_and_external_ip_frontends() {
            let find_backend = |is_local: bool| {
                let mut endpoints = service.endpoints.iter();
                let (found, _) = endpoints.find(|(addr, endpoint)| {
                    addr.is_ipv4() == frontend.addr.is_ipv4()
                        && is_on_this_node(**addr, endpoint, facts) == is_local
                })?;
                // The endpoints of a port range have the port 0.
                let port = if found.port() == 0 {
                    frontend.addr.port()
                } else {
                    found.port()
                };
                Some(SocketAddr::new(found.ip(), port))
            };
            frontends.push(ForwardedFrontend {
                service: name.clone(),
                frontend: *frontend,
                local_backend: find_backend(true),
                remote_backend: find_backend(false),
            });
        }
    }
    let of_sockets = node.applied.bpf_map_contents.socket_lb_frontends.keys();
    let udp = of_sockets.filter(|frontend| frontend.protocol == Protocol::Udp as u8);
    let aliases = udp.map(|frontend| {
        (
            frontend_alias_prefix(frontend.addr.family()).to_ip(),
            frontend.port.get(),
        )
            .into()
    });
    let links = node.host.links();
    let interfaces = links.client_facing_interfaces().into_iter();
    Inputs {
        interfaces: interfaces
            .filter_map(|index| Some((index, links.by_index.get(&index)?.name.clone())))
            .collect(),
        frontends,
        aliases: aliases.collect(),
        is_in_cluster: matches!(node.options.config_source, ConfigSource::Cluster(_)),
    }
}

/// Returns a finding for each chain that does not work as it would with kube-proxy.
fn check_rules(mut tracer: FilterTracer, inputs: &Inputs) -> io::Result<Vec<Finding>> {
    let mut cause_by_chain = BTreeMap::new();
    for interface in &inputs.interfaces {
        for frontend in &inputs.frontends {
            if let Some((chain, cause)) = find_bypassed_chain(&mut tracer, interface, frontend)? {
                cause_by_chain.entry(chain).or_insert(cause);
            }
        }
    }
    let bypassed = cause_by_chain.into_iter().map(|(chain, cause)| {
        let finding = Finding::new(FindingId::FilterBypassed, chain, cause);
        match inputs.is_in_cluster {
            true => finding.with_remedy(
                "leave the packets to kube-proxy, with the annotation naru.dev/mode: announce or with --default-mode \
                 announce, or put the allowed clients into loadBalancerSourceRanges",
            ),
            false => finding,
        }
    });
    let mut findings: BTreeMap<Family, Finding> = BTreeMap::new();
    for &alias in &inputs.aliases {
        let family = Family::of(alias.ip());
        if !findings.contains_key(&family) {
            findings
                .extend(report_dropped_alias(&mut tracer, alias)?.map(|finding| (family, finding)));
        }
    }
    Ok(bypassed.chain(findings.into_values()).collect())
}

/// Returns a chain that would filter the clients of a frontend differently without Naru, and the difference.
fn find_bypassed_chain(
    tracer: &mut FilterTracer,
    interface: &(u32, String),
    ForwardedFrontend {
        service,
        frontend,
        local_backend,
        remote_backend,
    }: &ForwardedFrontend,
) -> io::Result<Option<(ChainName, String)>> {
    let mut trace = |stage, destination: Option<SocketAddr>| {
        let trace_to = |destination| {
            tracer.trace_connection(&NewConnection {
                stage,
                interface: interface.clone(),
                destination,
                protocol: frontend.protocol,
            })
        };
        destination.map_or_else(|| Ok(FilterTrace::default()), trace_to)
    };
    let to_frontend = trace(FilterStage::BeforeDnat, Some(frontend.addr))?;
    let to_local_backend = trace(FilterStage::BeforeDnat, *local_backend)?;
    let to_remote_backend = trace(FilterStage::AfterDnat, *remote_backend)?;
    let misses_rules = |chain| to_frontend.has_matched_more_than(&to_local_backend, chain);
    let (rule, effect) = match (
        &to_frontend.dropped_by,
        &to_local_backend.dropped_by,
        &to_remote_backend.dropped_by,
    ) {
        (_, Some(rule), _) if misses_rules(&rule.chain) => (
            rule,
            "and the rules for that address do not apply: in PREROUTING, Naru has already translated it to a backend's",
        ),
        (Some(rule), for_local_backend, _)
            if remote_backend.is_some()
                || local_backend.is_some() && for_local_backend.is_none() =>
        {
            (
                rule,
                "but Naru forwards them before netfilter's PREROUTING, so they get in",
            )
        }
        (.., Some(rule)) => (
            rule,
            "but Naru forwards them to other machines past netfilter's FORWARD, so they get in",
        ),
        _ => return Ok(None),
    };
    let cause = format!(
        "{rule} drops clients of {frontend} ({service}) on {}, {effect}",
        interface.1
    );
    Ok(Some((rule.chain.clone(), cause)))
}

/// Returns a finding if the host's firewall drops the packets to `alias`. The rules only show that it may, so
/// a datagram decides. The first address of the aliases stands for no service.
fn report_dropped_alias(
    tracer: &mut FilterTracer,
    alias: SocketAddr,
) -> io::Result<Option<Finding>> {
    let connection = NewConnection {
        stage: FilterStage::Output,
        interface: (LOOPBACK_IFINDEX, "lo".to_owned()),
        destination: alias,
        protocol: Protocol::Udp,
    };
    let Some(rule) = tracer.trace_connection(&connection)?.dropped_by else {
        return Ok(None);
    };
    let (any, prefix_len) = match alias {
        SocketAddr::V4(_) => (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 32 - ALIAS_HOST_BITS),
        SocketAddr::V6(_) => (IpAddr::V6(Ipv6Addr::UNSPECIFIED), 128 - ALIAS_HOST_BITS),
    };
    let sent = UdpSocket::bind((any, 0))?.send_to(&[], alias);
    let is_dropped = sent.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    Ok(is_dropped.then(|| {
        let network = format!("{}/{prefix_len}", alias.ip());
        let cause = format!(
            "this host's processes reach no UDP service on port {}: Naru gives their packets an alias in {network}, which {rule} drops",
            alias.port()
        );
        Finding::new(FindingId::AliasesDropped, &network, cause).with_remedy(format!("let the firewall accept outgoing packets to {network}"))
    }))
}

//! Finds the host's filter rules that do not work as they would without Naru.
//!
//! The firewall may not be asked about a frontend at all, and the clients of a local backend pass PREROUTING again with the
//! backend's address. The review in [`crate::forwarding::firewall`] reports the rules that miss only some clients.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use ipnet::IpNet;
use lb_common::{
    ForwardingMode, Protocol,
    internal::{ALIAS_HOST_BITS, LOOPBACK_IFINDEX},
};
use lb_compile::is_on_this_node;
use lb_findings::{Finding, FindingId};
use lb_linux::net::nftables::{
    DroppingRule, EPHEMERAL_PORT, FilterStage, FilterTracer, PacketKind, TracedPacket,
};
use lb_model::{DesiredState, Frontend, NodeFacts, ServiceName, TrafficPolicy};

use super::paths::Host;
use crate::diagnosis::probes::resolve_server;

/// A frontend that Naru forwards, with one backend that it reaches through the host's stack and one that it
/// reaches past it.
#[derive(PartialEq)]
pub(super) struct ForwardedFrontend {
    pub(super) service: ServiceName,
    pub(super) frontend: Frontend,
    pub(super) is_of_wildcard: bool,
    /// Whether the address is one of the host's, or a floating one.
    pub(super) is_on_host: bool,
    /// The reason for which the firewall cannot be asked about the clients.
    pub(super) obstacle: Option<String>,
    /// Whether ordinary clients are served without a question, although others get one.
    pub(super) is_open_to_neighbours: bool,
    /// The command that shows where the questions go, if the host's routing keeps them from INPUT.
    pub(super) misrouting: Option<String>,
    pub(super) source_ranges: Vec<IpNet>,
    pub(super) local_backend: Option<SocketAddr>,
    pub(super) remote_backend: Option<SocketAddr>,
}

/// Returns the frontends whose packets Naru forwards. A wildcard stands at each of the host's addresses.
pub(super) fn list_forwarded_frontends(
    desired: &DesiredState,
    facts: &NodeFacts,
) -> Vec<ForwardedFrontend> {
    let mut frontends = Vec::new();
    for (name, service) in desired
        .services
        .iter()
        .filter(|(_, service)| !service.is_announced_only)
    {
        let is_dnat = service.has_external_servers_without_snat
            && service.remote_forwarding_mode != ForwardingMode::Dsr;
        let of_wildcards = service.list_wildcards().flat_map(|wildcard| {
            let addresses = facts
                .client_facing_addresses
                .iter()
                .filter(move |ip| ip.is_ipv4() == wildcard.addr.is_ipv4());
            addresses.map(move |ip| wildcard.ports().to_frontend_at(*ip))
        });
        for frontend in service
            .load_balancer_and_external_ip_frontends()
            .copied()
            .chain(of_wildcards)
        {
            let find_backend = |is_local: bool| {
                let (&found, _) = service.endpoints.iter().find(|&(&addr, endpoint)| {
                    let passes_stack = is_on_this_node(addr, endpoint, facts)
                        || is_dnat && endpoint.node.is_none();
                    addr.is_ipv4() == frontend.addr.is_ipv4()
                        && endpoint.is_usable()
                        && passes_stack == is_local
                })?;
                Some(resolve_server(found, frontend.addr.port()))
            };
            frontends.push(ForwardedFrontend {
                service: name.clone(),
                frontend,
                is_of_wildcard: service.has_wildcard(),
                is_on_host: facts.host_addresses.contains(&frontend.addr.ip()),
                obstacle: None,
                is_open_to_neighbours: false,
                misrouting: None,
                source_ranges: service.source_ranges.clone(),
                local_backend: find_backend(true),
                remote_backend: find_backend(false)
                    .filter(|_| service.external_policy == TrafficPolicy::Cluster),
            });
        }
    }
    frontends
}

impl ForwardedFrontend {
    /// Returns the networks from which the source ranges admit clients.
    pub(super) fn list_sources(&self) -> impl Iterator<Item = IpNet> {
        let anywhere = cover_family_of(self.frontend.addr.ip());
        let ranges = self.source_ranges.iter().copied();
        let ranges = ranges.filter(move |range| anywhere.contains(range));
        ranges.chain(self.source_ranges.is_empty().then_some(anywhere))
    }

    /// Returns a finding if a chain would filter the clients on an interface differently without Naru.
    pub(super) fn report_bypassed_chain(
        &self,
        host: &Host,
        ingress: u32,
        faces_clients: bool,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<Finding>> {
        let Self {
            service, frontend, ..
        } = self;
        // The rules of FORWARD for a VPN or a guest bridge mostly check that the source is one of its own.
        let backend = self.remote_backend.or(self.local_backend);
        let backend = backend.filter(|backend| faces_clients && !backend.ip().is_loopback());
        for sources in self.list_sources() {
            let to_listener = host.build_packet_to_listener(ingress, sources, frontend);
            let without_naru = match backend {
                _ if host.is_plain => to_listener,
                Some(backend) => host.translate_like_kube_proxy(&to_listener, backend)?,
                None => continue,
            };
            if let Some((rule, effect)) =
                self.compare_with_real_path(&without_naru, host, tracer)?
            {
                let (interface, service) = (host.name_interface(ingress).name, service.label());
                let cause = format!(
                    "{rule} drops clients of {frontend} ({service}) on {interface}, {effect}"
                );
                return Ok(Some(Finding::new(
                    FindingId::FilterBypassed,
                    rule.chain,
                    cause,
                )));
            }
        }
        Ok(None)
    }

    /// Returns a rule that has another effect with Naru than on the packet `without_naru`, and the difference.
    fn compare_with_real_path(
        &self,
        without_naru: &TracedPacket,
        host: &Host,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<(DroppingRule, String)>> {
        let expected = tracer.trace_packet(without_naru)?;
        let is_early = |rule: &DroppingRule| rule.stage == FilterStage::BeforeDnat;
        let mut passed_by = (expected.possible_drop.as_ref())
            .filter(|rule| self.remote_backend.is_some() && (host.is_plain || is_early(rule)));
        if let Some(destination) = self.local_backend {
            let egress = host.look_up_egress(destination.ip())?;
            let real = tracer.trace_packet(&TracedPacket {
                egress,
                destination,
                dnat_to: None,
                ..without_naru.clone()
            })?;
            let early_drop = real.possible_drop.as_ref().filter(|rule| is_early(rule));
            if let Some(rule) =
                early_drop.filter(|rule| expected.has_matched_more_than(&real, &rule.chain))
            {
                let effect = "and the rules for that address do not apply: in PREROUTING, Naru has already \
                              translated it to a backend's";
                return Ok(Some((rule.clone(), effect.to_owned())));
            }
            // A rule for the backend alone may mirror one for the frontend. After DNAT, all see the same packet.
            passed_by = passed_by.or(match without_naru.dnat_to {
                None => expected
                    .find_drop_missing_in(&real)
                    .filter(|_| real.find_drop_missing_in(&expected).is_none()),
                Some(_) => expected
                    .possible_drop
                    .as_ref()
                    .filter(|rule| is_early(rule) && early_drop.is_none()),
            });
        }
        Ok(passed_by
            .zip(self.obstacle.as_ref())
            .map(|(rule, obstacle)| {
                let effect =
                    format!("but they get in, because Naru cannot ask the firewall: {obstacle}");
                (rule.clone(), effect)
            }))
    }
}

/// Returns a finding if the host's firewall drops the packets to `alias`. The rules only show that it may, so
/// a datagram decides. The first address of the aliases stands for no service.
pub(super) fn report_dropped_alias(
    alias: SocketAddr,
    host: &Host,
    tracer: &mut FilterTracer,
) -> io::Result<Option<Finding>> {
    let sources = cover_family_of(alias.ip());
    let packet = TracedPacket {
        ingress: None,
        egress: Some(host.name_interface(LOOPBACK_IFINDEX)),
        sources,
        source_port: EPHEMERAL_PORT,
        destination: alias,
        dnat_to: None,
        protocol: Protocol::Udp,
        kind: PacketKind::First,
    };
    let Some(rule) = tracer.trace_packet(&packet)?.possible_drop else {
        return Ok(None);
    };
    let prefix_len = u32::from(sources.max_prefix_len()) - u32::from(ALIAS_HOST_BITS);
    let sent = UdpSocket::bind((sources.addr(), 0))?.send_to(&[], alias);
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

fn cover_family_of(ip: IpAddr) -> IpNet {
    IpNet::new_assert(ip, 0).trunc()
}

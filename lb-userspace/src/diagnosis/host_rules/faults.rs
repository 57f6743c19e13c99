//! Follows a client's packets to a backend and back through the host's routes and filter rules.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use lb_findings::{Finding, FindingId, Symptom};
use lb_linux::net::{
    RouteKind, look_up_packet_route,
    nftables::{DroppingRule, FilterTrace, FilterTracer, PacketKind, TracedPacket},
};
use lb_model::Frontend;

use super::paths::{Host, lacks_forwarding};
use crate::{host::links::HostInterfaces, options::interfaces::suggest_flags_to_add_interface};

/// A client's connection to a backend that the host's stack delivers to.
#[derive(Clone, PartialEq)]
pub(crate) struct ClientPath {
    pub(crate) client: SocketAddr,
    pub(crate) frontend: Frontend,
    pub(crate) backend: SocketAddr,
    /// The result of [`list_entrances`].
    pub(crate) entrances: Vec<u32>,
    pub(crate) source_ranges: Vec<IpNet>,
    /// The client's packet that gets no answer.
    pub(crate) kind: PacketKind,
    /// Whether the client needs a reply, which that of a protocol such as syslog does not.
    pub(crate) expects_reply: bool,
    /// A client that a local backend has served at this frontend.
    pub(crate) served_client: Option<IpAddr>,
}

/// A reason on this host for which a client gets no answer.
#[derive(Clone)]
pub(crate) struct HostFault {
    pub(crate) kind: FaultKind,
    pub(crate) backend: SocketAddr,
    pub(crate) finding: Finding,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// A ban or an allow list keeps the client out.
    Intended,
    /// A rule may drop the packet, depending on a limit, a mark or a set of ipset.
    Possible,
    Dropped,
    Unroutable,
    RepliesBypass,
}

impl HostFault {
    pub(crate) const fn is_confirmed(&self) -> bool {
        !matches!(self.kind, FaultKind::Intended | FaultKind::Possible)
    }
}

/// Returns the interfaces on which `client` may reach `vip`, the likeliest first. A sample does not name it.
pub(crate) fn list_entrances(links: &HostInterfaces, client: IpAddr, vip: IpAddr) -> Vec<u32> {
    let announcing = || {
        links
            .interfaces_allowed_to_announce_vip(vip)
            .map(|(_, index)| index)
    };
    let has_subnet_of = |ip: IpAddr, index: u32| {
        links
            .list_subnets_of(index)
            .any(|subnet| subnet.contains(&ip))
    };
    let mut attached = announcing().chain(links.attached_interfaces());
    if let Some(on_link) = attached.find(|index| has_subnet_of(client, *index)) {
        return vec![on_link];
    }
    let lan = announcing().find(|index| has_subnet_of(vip, *index));
    let routed = announcing().filter(|index| lan.is_none_or(|lan| lan == *index));
    routed
        .chain(links.non_announcing_client_attachments.keys().copied())
        .collect()
}

impl ClientPath {
    pub(super) fn find_fault(
        &self,
        host: &Host,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<HostFault>> {
        let (client, backend) = (self.client.ip(), self.backend.ip());
        let way_back = look_up_packet_route(None, client, None)?.egress_ifindex;
        let ingress = way_back.filter(|index| self.entrances.contains(index));
        let Some(ingress) = ingress.or(self.entrances.first().copied()) else {
            return Ok(None);
        };
        let route = look_up_packet_route(Some(client), backend, Some(ingress))?;
        let to_listener = host.build_packet_to_listener(ingress, client.into(), &self.frontend);
        let request = TracedPacket {
            egress: host.find_egress(&route),
            source_port: self.client.port(),
            destination: self.backend,
            kind: self.kind,
            ..to_listener.clone()
        };
        if route.kind == RouteKind::Unreachable || lacks_forwarding(&request) {
            let name = host.name_interface(ingress).name;
            let cause = format!("this host does not route their packets from {name} to it");
            let remedy = "check IP forwarding, rp_filter and the routes (`ip rule`, `ip route`)";
            return Ok(Some(self.build_fault(
                FaultKind::Unroutable,
                &cause,
                remedy,
            )));
        }
        let trace = tracer.trace_packet(&request)?;
        if trace.certain_drop.is_none()
            && let Some(fault) = self.find_fault_of_reply(&request, host, tracer)?
        {
            return Ok(Some(fault));
        }
        let Some(rule) = trace.certain_drop.as_ref().or(trace.possible_drop.as_ref()) else {
            return Ok(None);
        };
        let without_naru = match host.is_plain {
            true => to_listener,
            false => host.translate_like_kube_proxy(&to_listener, self.backend)?,
        };
        let (kind, effect) = match trace.certain_drop {
            None => (FaultKind::Possible, "may drop their packets to it"),
            Some(_) if self.is_drop_intended(&trace, [&request, &without_naru], tracer)? => {
                (FaultKind::Intended, "keeps some of them out")
            }
            Some(_) => (FaultKind::Dropped, "drops their packets to it"),
        };
        let remedy = match kind {
            FaultKind::Dropped => self.suggest_remedy(rule, request, without_naru, tracer)?,
            _ => "change that only if it hits clients that you want to serve".to_owned(),
        };
        Ok(Some(self.build_fault(
            kind,
            &format!("this host {effect}, by {rule}"),
            &remedy,
        )))
    }

    fn find_fault_of_reply(
        &self,
        request: &TracedPacket,
        host: &Host,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<HostFault>> {
        let ingress = request.egress.as_ref().map(|interface| interface.index);
        let route = look_up_packet_route(Some(self.backend.ip()), self.client.ip(), ingress)?;
        let Some(egress) = host.find_egress(&route).filter(|_| self.expects_reply) else {
            return Ok(None);
        };
        if !host.served_interfaces.contains(&egress.index) {
            let cause = format!(
                "its replies leave by interface {}, which Naru is not attached to",
                egress.name
            );
            let arguments = suggest_flags_to_add_interface(&host.selectors, &egress.name);
            let remedy = format!("add {arguments}, or correct the routes (`ip rule`, `ip route`)");
            return Ok(Some(self.build_fault(
                FaultKind::RepliesBypass,
                &cause,
                &remedy,
            )));
        }
        let reply = TracedPacket {
            ingress: request.egress.clone(),
            egress: Some(egress),
            sources: self.backend.ip().into(),
            source_port: self.backend.port(),
            destination: self.client,
            kind: PacketKind::Reply,
            ..*request
        };
        Ok(tracer.trace_packet(&reply)?.certain_drop.map(|rule| {
            let cause = format!("this host drops its replies, by {rule}");
            self.build_fault(
                FaultKind::Dropped,
                &cause,
                "let that chain accept established connections",
            )
        }))
    }

    /// Returns whether the user means to keep this client out, and has not just opened the wrong port.
    fn is_drop_intended(
        &self,
        trace: &FilterTrace,
        [request, without_naru]: [&TracedPacket; 2],
        tracer: &mut FilterTracer,
    ) -> io::Result<bool> {
        let at_frontend = tracer.trace_packet(without_naru)?;
        let is_banned =
            |trace: &FilterTrace| trace.certain_drop.as_ref().is_some_and(|rule| rule.is_ban);
        if is_banned(trace) || is_banned(&at_frontend) {
            return Ok(true);
        } else if at_frontend.is_port_opened && at_frontend.certain_drop.is_none() {
            return Ok(false);
        }
        let sources = self.served_client.map_or(request.sources, IpNet::from);
        let of_served_client = tracer.trace_packet(&TracedPacket {
            sources,
            ..request.clone()
        })?;
        Ok(trace.is_outside_allow_list
            || at_frontend.is_outside_allow_list
            || of_served_client.certain_drop.is_none())
    }

    /// Opens the backend's port for the largest network around the client that both the source ranges and
    /// the rules for the frontend admit, or else for the client alone. A ban on all ports keeps its effect anyway.
    pub(super) fn suggest_remedy(
        &self,
        rule: &DroppingRule,
        mut request: TracedPacket,
        mut without_naru: TracedPacket,
        tracer: &mut FilterTracer,
    ) -> io::Result<String> {
        while let Some(sources) = request.sources.supernet() {
            without_naru.sources = sources;
            let wider = TracedPacket {
                sources,
                ..request.clone()
            };
            let at_frontend = tracer.trace_packet(&without_naru)?;
            if !is_in_ranges(&self.source_ranges, sources)
                || !at_frontend.keeps_drops_in(&tracer.trace_packet(&wider)?, rule)
            {
                break;
            }
            request = wider;
        }
        let advice = match rule.suggest_accept_command(&request, None) {
            Some(command) => format!("as with `{command}`"),
            None => "and look for a NetworkPolicy".to_owned(),
        };
        Ok(format!(
            "have its firewall accept the wanted clients' packets to {}, {advice}",
            self.backend
        ))
    }

    fn build_fault(&self, kind: FaultKind, cause: &str, remedy: &str) -> HostFault {
        let (vip, backend) = (self.frontend.addr.ip(), self.backend);
        let id = match kind {
            FaultKind::RepliesBypass => FindingId::RepliesBypassNaru,
            _ => FindingId::HostFirewallDrops,
        };
        let cause = format!("clients of {vip} get no answer from backend {backend}: {cause}");
        let finding = Finding::new(id, vip, cause).with_remedy(remedy);
        let finding = finding
            .with_symptoms((kind != FaultKind::Possible).then_some(Symptom::BackendFails(backend)));
        let finding = finding.with_evidence(format!("traced for {}", self.client.ip()));
        HostFault {
            kind,
            backend,
            finding,
        }
    }
}

/// Returns whether a service with these `source_ranges` admits all of `clients`.
pub(super) fn is_in_ranges(source_ranges: &[IpNet], clients: IpNet) -> bool {
    source_ranges.is_empty() || source_ranges.iter().any(|range| range.contains(&clients))
}

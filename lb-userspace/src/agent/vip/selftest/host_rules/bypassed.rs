//! Finds the host's filter rules that do not work as they would without Naru.
//!
//! Naru translates a client's packet before netfilter, and sends it to another machine past netfilter. No rule
//! therefore sees the frontend, and none sees the clients of other machines.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use ipnet::IpNet;
use lb_common::{
    Protocol,
    internal::{ALIAS_HOST_BITS, LOOPBACK_IFINDEX},
};
use lb_group::findings::{Finding, FindingId};
use lb_model::{Frontend, ServiceName};
use lb_node::net::nftables::{
    DroppingRule, EPHEMERAL_PORT, FilterStage, FilterTracer, PacketKind, TracedPacket,
};

use super::paths::{Host, lacks_forwarding};

/// A frontend that Naru forwards, with one backend that it reaches through the host's stack and one that it
/// reaches past it.
#[derive(PartialEq)]
pub(super) struct ForwardedFrontend {
    pub(super) service: ServiceName,
    pub(super) frontend: Frontend,
    pub(super) source_ranges: Vec<IpNet>,
    pub(super) local_backend: Option<SocketAddr>,
    pub(super) remote_backend: Option<SocketAddr>,
}

impl ForwardedFrontend {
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
        let anywhere = cover_family_of(frontend.addr.ip());
        let ranges = self
            .source_ranges
            .iter()
            .copied()
            .filter(|range| anywhere.contains(range));
        for sources in ranges.chain(self.source_ranges.is_empty().then_some(anywhere)) {
            let to_listener = host.build_packet_to_listener(ingress, sources, frontend);
            // The rules of FORWARD for a VPN or a guest bridge mostly check that the source is one of its own.
            let backend = self
                .remote_backend
                .or(self.local_backend)
                .filter(|backend| faces_clients && !backend.ip().is_loopback());
            let translated =
                backend.map(|backend| host.translate_like_kube_proxy(&to_listener, backend));
            let translated = translated
                .transpose()?
                .filter(|packet| !(host.is_plain && lacks_forwarding(packet)));
            for without_naru in host
                .is_plain
                .then_some(to_listener)
                .iter()
                .chain(&translated)
            {
                if let Some((rule, effect)) =
                    self.compare_with_real_path(without_naru, host, tracer)?
                {
                    let interface = host.name_interface(ingress).name;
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
        }
        Ok(None)
    }

    /// Returns a rule that has another effect with Naru than on the packet `without_naru`, and the difference.
    fn compare_with_real_path(
        &self,
        without_naru: &TracedPacket,
        host: &Host,
        tracer: &mut FilterTracer,
    ) -> io::Result<Option<(DroppingRule, &'static str)>> {
        let expected = tracer.trace_packet(without_naru)?;
        let mut passed_by = expected
            .possible_drop
            .as_ref()
            .filter(|_| self.remote_backend.is_some());
        if let Some(destination) = self.local_backend {
            let egress = host.look_up_egress(destination.ip())?;
            let real = tracer.trace_packet(&TracedPacket {
                egress,
                destination,
                dnat_to: None,
                ..without_naru.clone()
            })?;
            let is_early = |rule: &DroppingRule| rule.stage == FilterStage::BeforeDnat;
            let early_drop = real.possible_drop.as_ref().filter(|rule| is_early(rule));
            if let Some(rule) =
                early_drop.filter(|rule| expected.has_matched_more_than(&real, &rule.chain))
            {
                let effect = "and the rules for that address do not apply: in PREROUTING, Naru has already \
                              translated it to a backend's";
                return Ok(Some((rule.clone(), effect)));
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
        Ok(passed_by.map(|rule| {
            let effect = match rule.stage {
                FilterStage::BeforeDnat => "but Naru forwards them before netfilter's PREROUTING, so they get in",
                FilterStage::Input => "but Naru forwards them before netfilter's INPUT, so they get in",
                _ => "but Naru forwards them to other machines past netfilter's FORWARD, so they get in",
            };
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

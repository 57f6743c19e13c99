//! Finds the clients that this host's firewall would keep from a plain configuration, before an agent runs it.

use std::{collections::BTreeSet, io, net::SocketAddr};

use ipnet::IpNet;
use lb_datapath::read_legacy_tables;
use lb_findings::{Finding, FindingId};
use lb_linux::net::{
    NetlinkClient, NetworkSnapshot,
    nftables::{
        self, EPHEMERAL_PORT, FilterStage, FilterTracer, PacketKind, Sources, TracedPacket,
    },
};
use lb_model::{DesiredState, NodeFacts};

use super::{
    ClientPath,
    bypassed::{self, ForwardedFrontend},
    containers::Container,
    paths::Host,
    shut,
};
use crate::diagnosis::probes::resolve_server;

/// The findings that an agent would come to have.
#[derive(Default)]
pub(crate) struct FirewallPreview {
    /// The frontends whose clients would all be kept out.
    pub(crate) shut_frontends: Vec<Finding>,
    /// The other frontends that a running container would not reach.
    pub(crate) refused_containers: Vec<Finding>,
    /// The backends on the host's own addresses whose ports are shut to clients that the frontend admits.
    pub(crate) shut_backends: Vec<Finding>,
}

pub(crate) async fn preview_firewall(desired: &DesiredState) -> anyhow::Result<FirewallPreview> {
    let generation = nftables::read_generation();
    if let Err(error) = &generation {
        anyhow::ensure!(
            error.kind() != io::ErrorKind::PermissionDenied,
            "only root can read them"
        );
    }
    let tracer = &mut FilterTracer::open(generation.is_ok(), &read_legacy_tables()?)?;
    let snapshot = NetlinkClient::open()?.snapshot().await?;
    let facts = NodeFacts {
        host_addresses: snapshot.host_addresses(),
        client_facing_addresses: snapshot.global_addresses(&[]),
        ..NodeFacts::default()
    };
    let host = Host::describe_plain_host(&snapshot);
    let frontends = bypassed::list_forwarded_frontends(desired, &facts);
    let entrances = Vec::from_iter(host.served_interfaces.iter().copied());
    let shut = shut::report_shut_frontends(&frontends, &entrances, &host, tracer)?;
    let shut_frontends = BTreeSet::from_iter(shut.iter().map(|(forwarded, _)| forwarded.frontend));
    let mut preview = FirewallPreview {
        shut_frontends: shut.into_iter().map(|(_, finding)| finding).collect(),
        ..FirewallPreview::default()
    };
    let networks = list_container_networks(&snapshot);
    let containers = list_containers(&networks, &snapshot)?;
    let lans = Vec::from_iter(
        entrances
            .into_iter()
            .filter(|index| !networks.contains(index)),
    );
    for forwarded in frontends
        .iter()
        .filter(|forwarded| !shut_frontends.contains(&forwarded.frontend))
    {
        let is_client = |container: &&Container| {
            let overlaps = |range: IpNet| {
                range.contains(&container.addresses) || container.addresses.contains(&range)
            };
            forwarded.list_sources().any(overlaps)
        };
        for container in containers.iter().filter(is_client) {
            preview
                .refused_containers
                .extend(container.report_refusal(forwarded, false, &host, tracer)?);
        }
        let backends = desired
            .services
            .get(&forwarded.service)
            .into_iter()
            .flat_map(|service| service.endpoints.keys());
        let own_backends = backends.filter(|backend| {
            backend.is_ipv4() == forwarded.frontend.addr.is_ipv4()
                && !backend.ip().is_loopback()
                && facts.host_addresses.contains(&backend.ip())
        });
        for backend in own_backends {
            let backend = resolve_server(*backend, forwarded.frontend.addr.port());
            preview.shut_backends.extend(report_shut_backend(
                forwarded, backend, &lans, &host, tracer,
            )?);
        }
    }
    for findings in [&mut preview.refused_containers, &mut preview.shut_backends] {
        let mut subjects = BTreeSet::new();
        findings.retain(|finding| subjects.insert(finding.subject().map(str::to_owned)));
    }
    Ok(preview)
}

/// Returns the bridges and veths behind which containers run. A bridge with another kind of port is a LAN, and so is a veth
/// that leads to a gateway, as in a host that is a container itself.
fn list_container_networks(snapshot: &NetworkSnapshot) -> BTreeSet<u32> {
    let links = || snapshot.links.values();
    let veths = links().filter(|link| link.is_veth_to_other_netns && link.carrier);
    let mut networks = BTreeSet::from_iter(veths.map(|veth| veth.master.unwrap_or(veth.index)));
    for bridge in links()
        .filter(|link| !link.is_veth_to_other_netns)
        .filter_map(|link| link.master)
    {
        networks.remove(&bridge);
    }
    networks.retain(|&index| {
        let is_bridge = snapshot
            .links
            .get(&index)
            .is_some_and(|link| !link.is_veth_to_other_netns);
        is_bridge
            || snapshot
                .subnets(index)
                .all(|subnet| subnet.prefix_len() + 2 >= subnet.max_prefix_len())
    });
    networks
}

/// Returns each subnet of the `networks`, and then the containers that the host knows as neighbours, since a rule may admit
/// only some of them.
fn list_containers(
    networks: &BTreeSet<u32>,
    snapshot: &NetworkSnapshot,
) -> anyhow::Result<Vec<Container>> {
    let subnets = networks.iter().flat_map(|&ifindex| {
        let subnets = snapshot.subnets(ifindex);
        subnets.map(move |subnet| Container {
            ifindex,
            addresses: subnet.trunc(),
            network: subnet.trunc(),
        })
    });
    let mut containers = Vec::from_iter(subnets);
    for (ifindex, ip, _) in lb_linux::net::list_resolved_neighbours(networks)? {
        let subnet = snapshot
            .subnets(ifindex)
            .find(|subnet| subnet.contains(&ip));
        let network = subnet.map_or(ip.into(), |subnet| subnet.trunc());
        containers.push(Container {
            ifindex,
            addresses: ip.into(),
            network,
        });
    }
    Ok(containers)
}

/// Returns a finding if INPUT admits a client on one of the `lans` to the frontend, and then drops its packets to `backend`.
fn report_shut_backend(
    forwarded: &ForwardedFrontend,
    backend: SocketAddr,
    lans: &[u32],
    host: &Host,
    tracer: &mut FilterTracer,
) -> io::Result<Option<Finding>> {
    let frontend = forwarded.frontend;
    let allowed = Sources::from_iter(forwarded.list_sources().map(Sources::from));
    for &ingress in lans {
        let anywhere = IpNet::new_assert(backend.ip(), 0).trunc();
        let to_frontend = host.build_packet_to_listener(ingress, anywhere, &frontend);
        let to_backend = TracedPacket {
            destination: backend,
            ..to_frontend.clone()
        };
        let admitted = tracer
            .sort_clients_by_effect(&to_frontend, FilterStage::Input)?
            .passing;
        let served = tracer
            .sort_clients_by_effect(&to_backend, FilterStage::Input)?
            .passing;
        let lost = &(&admitted & &allowed) - &served;
        let neighbours = Sources::from_iter(host.list_subnets(ingress).map(Sources::from));
        let Some(client) = (&lost & &neighbours).pick_address().or(lost.pick_address()) else {
            continue;
        };
        let [to_frontend, to_backend] = [to_frontend, to_backend].map(|packet| TracedPacket {
            sources: client.into(),
            ..packet
        });
        let trace = tracer.trace_packet(&to_backend)?;
        let Some(rule) = trace.certain_drop.filter(|rule| !rule.is_ban) else {
            continue;
        };
        let path = ClientPath {
            client: (client, EPHEMERAL_PORT).into(),
            frontend,
            backend,
            entrances: vec![ingress],
            source_ranges: forwarded.source_ranges.clone(),
            kind: PacketKind::First,
            expects_reply: false,
            served_client: None,
        };
        let remedy = path.suggest_remedy(&rule, to_backend, to_frontend, tracer)?;
        let service = forwarded.service.label();
        let cause = format!(
            "{rule} drops clients of {frontend} ({service}) at the port of its backend {backend}"
        );
        let finding = Finding::new(FindingId::HostFirewallDrops, backend, cause);
        return Ok(Some(finding.with_remedy(format!(
            "{remedy}; a backend on `localhost` needs no such rule"
        ))));
    }
    Ok(None)
}

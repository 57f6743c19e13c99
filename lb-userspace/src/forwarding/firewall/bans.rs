//! Reviews the rules that a cluster's clients would meet behind DNAT, on their way to a pod on another node.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, SocketAddr},
};

use lb_common::Frontend;
use lb_datapath::PlannedEndPoint;
use lb_linux::net::{
    RouteKind, look_up_packet_route,
    nftables::{Bans, FilterTracer, Interface, TracedPacket},
};
use nix::net::if_::if_indextoname;

use super::inputs::{HostFacts, Ingress, ServedFrontend};

/// The bans for the clients of one frontend on one interface.
pub(super) struct BansOnPath<'a> {
    pub(super) ingress: &'a Ingress,
    pub(super) index_in_programs: u32,
    /// The index of the interface towards the pod.
    pub(super) egress: u32,
    pub(super) bans: Bans,
}

/// Finds the bans of each frontend with a remote pod, ordered by the interface with the programs. It leaves out an
/// interface without a dropping rule on any of its VLANs, unless it `includes_harmless` ones.
pub(super) fn find_bans_by_frontend<'a>(
    frontends: &[ServedFrontend],
    network: &'a HostFacts,
    includes_harmless: bool,
    tracer: &mut FilterTracer,
) -> io::Result<BTreeMap<Frontend, Vec<BansOnPath<'a>>>> {
    let (mut egress_by_pod, mut may_drop_by_path) = (BTreeMap::new(), BTreeMap::new());
    let mut ingresses_by_index = BTreeMap::<_, Vec<_>>::new();
    for ingress in &network.ingresses {
        if let Some(index) =
            (ingress.index_in_programs).filter(|index| network.with_programs.contains(index))
        {
            ingresses_by_index.entry(index).or_default().push(ingress);
        }
    }
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for frontend in frontends {
        let Some(pod) = frontend.remote_backend else {
            continue;
        };
        let egress = match egress_by_pod.entry(pod.ip()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(look_up_egress(pod.ip())?),
        };
        let Some(egress) = egress else {
            continue;
        };
        let translate = |ingress: &Ingress| {
            let first = frontend.build_first_packet(ingress);
            let port = if pod.port() == 0 {
                first.destination.port()
            } else {
                pod.port()
            };
            TracedPacket {
                egress: Some(egress.clone()),
                dnat_to: Some((pod.ip(), port).into()),
                ..first
            }
        };
        for (&index_in_programs, ingresses) in &ingresses_by_index {
            // The pod network's own bridge and tunnel bring only pods and nodes.
            let may_bring_clients = |ingress: &&Ingress| {
                let index = ingress.interface.index;
                ingress.faces_clients
                    || index != egress.index && network.without_pods.contains(&index)
            };
            if !ingresses.iter().any(may_bring_clients) {
                continue;
            }
            // Docker and the pod networks drop only what is for their own interfaces, which one walk shows for all Services.
            let may_drop = match may_drop_by_path.entry((
                index_in_programs,
                egress.index,
                frontend.key.protocol,
                pod.is_ipv4(),
            )) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => *unknown.insert(ingresses.iter().try_fold(
                    includes_harmless,
                    |may_drop, ingress| {
                        io::Result::Ok(
                            may_drop || may_drop_towards_any_pod(&translate(ingress), tracer)?,
                        )
                    },
                )?),
            };
            for &ingress in ingresses.iter().filter(|_| may_drop) {
                found.entry(frontend.key).or_default().push(BansOnPath {
                    ingress,
                    index_in_programs,
                    egress: egress.index,
                    bans: tracer
                        .find_bans(translate(ingress), &ingress.list_neighbours(pod.ip()))?,
                });
            }
        }
    }
    Ok(found)
}

/// Returns the priority at which forward questions end: directly behind the last chain with a ban, so that the policy of
/// a later one does not matter.
pub(super) fn select_forward_priority<'a>(
    paths: impl Iterator<Item = &'a BansOnPath<'a>>,
) -> Option<i32> {
    let last = paths
        .filter_map(|path| path.bans.find_last_priority())
        .max()?;
    Some(
        last.saturating_add(PlannedEndPoint::FORWARD_PRIORITIES)
            .min(i32::MAX - 1),
    )
}

fn may_drop_towards_any_pod(
    translated: &TracedPacket,
    tracer: &mut FilterTracer,
) -> io::Result<bool> {
    let anywhere = SocketAddr::new(translated.sources.network(), 0);
    tracer.may_drop_behind_dnat(Some(&TracedPacket {
        destination: anywhere,
        dnat_to: Some(anywhere),
        ..translated.clone()
    }))
}

fn look_up_egress(pod: IpAddr) -> io::Result<Option<Interface>> {
    let route = look_up_packet_route(None, pod, None)?;
    let index = route
        .egress_ifindex
        .filter(|_| route.kind != RouteKind::Local);
    let name_interface = |index| {
        let name = if_indextoname(index)?.to_string_lossy().into_owned();
        Ok(Interface { index, name })
    };
    index.map(name_interface).transpose()
}

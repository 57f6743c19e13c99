//! Reviews the rules that a cluster's clients would meet behind DNAT, on their way to a pod on another node.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::{IpAddr, SocketAddr},
};

use lb_common::{Frontend, Protocol};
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
    /// The index of the interface towards the pod.
    pub(super) egress: u32,
    pub(super) bans: Bans,
}

/// Finds the bans of each frontend with a remote pod. It leaves out the paths without a dropping rule, unless it
/// `includes_harmless` ones.
pub(super) fn find_bans_by_frontend<'a>(
    frontends: &[ServedFrontend],
    network: &'a HostFacts,
    includes_harmless: bool,
    tracer: &mut FilterTracer,
) -> io::Result<BTreeMap<Frontend, Vec<BansOnPath<'a>>>> {
    let (mut egress_by_pod, mut harmless_paths, mut checked_paths) =
        (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let is_served = |ingress: &&Ingress| {
        (ingress.index_in_programs).is_some_and(|index| network.with_programs.contains(&index))
    };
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
        // The pod network's own tunnel brings only pods and nodes.
        let has_clients =
            |ingress: &&Ingress| ingress.faces_clients || ingress.interface.index != egress.index;
        for ingress in network
            .ingresses
            .iter()
            .filter(is_served)
            .filter(has_clients)
        {
            let first = frontend.build_first_packet(ingress);
            let port = if pod.port() == 0 {
                first.destination.port()
            } else {
                pod.port()
            };
            let translated = TracedPacket {
                egress: Some(egress.clone()),
                dnat_to: Some((pod.ip(), port).into()),
                ..first
            };
            // Docker and the pod networks drop only what is for their own interfaces, which one walk shows for all Services.
            let path: (u32, u32, Protocol, bool) = (
                ingress.interface.index,
                egress.index,
                translated.protocol,
                pod.is_ipv4(),
            );
            if !includes_harmless
                && checked_paths.insert(path)
                && !may_drop_towards_any_pod(&translated, tracer)?
            {
                harmless_paths.insert(path);
            }
            if !harmless_paths.contains(&path) {
                let bans = tracer.find_bans(translated, &ingress.list_neighbours(pod.ip()))?;
                found.entry(frontend.key).or_default().push(BansOnPath {
                    ingress,
                    egress: egress.index,
                    bans,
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

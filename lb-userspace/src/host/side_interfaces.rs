//! Selects the side interfaces: those that Naru needs neither for announcing nor for remote backends,
//! such as a VPN or a NAT bridge. They get the TC programs, so that their clients reach every frontend.
//! Performs no I/O.
//!
//! A side interface has no entry in `DEVICES`, which is how the kernel program recognizes it.

use std::collections::BTreeSet;

use lb_common::config::MAX_DEVICES;
use lb_linux::net::{Link, LinkKind, NetworkSnapshot};

use super::backend_routes::BackendRoutes;

/// Returns the indices of the interfaces that may have clients behind them, such as a VPN. The bridges of containers
/// count with `may_have_containers`, or if a card is among their ports. A veth with a subnet is the card of a host
/// that is itself a container. It counts unless Naru serves a cluster's pods, for which its clients can pass.
pub(super) fn list_interfaces_to_possible_clients(
    snapshot: &NetworkSnapshot,
    may_have_containers: bool,
    are_backends_pods: bool,
) -> BTreeSet<u32> {
    let links = snapshot.links.values().filter(|link| match link.kind {
        LinkKind::Bridge => {
            snapshot.subnets(link.index).next().is_some()
                && (may_have_containers || snapshot.leads_off_host(link, false))
        }
        LinkKind::Veth => {
            (may_have_containers || !are_backends_pods) && snapshot.leads_off_host(link, false)
        }
        _ => false,
    });
    let podless = snapshot.list_non_pod_interfaces_with_address();
    podless.chain(links.map(|link| link.index)).collect()
}

/// Returns the interfaces that may lead to clients, and that are not already `selected` for other reasons.
pub(super) fn select_non_announcing_client_interfaces(
    snapshot: &NetworkSnapshot,
    selected: &BTreeSet<u32>,
    backends: &BackendRoutes,
    may_have_containers: bool,
    are_backends_pods: bool,
) -> BTreeSet<u32> {
    let candidates =
        list_interfaces_to_possible_clients(snapshot, may_have_containers, are_backends_pods);
    // The programs of the parent serve the clients of a VLAN already.
    let is_served = |link: &Link| {
        let parent = link.parent.filter(|_| link.vlan_id.is_some());
        selected.contains(&link.index) || parent.is_some_and(|index| selected.contains(&index))
    };
    // The backends on a bridge of guests stay local. Any other interface with a backend leads to other machines
    // or to pods, and is not Naru's to attach unless it is selected.
    let podless: BTreeSet<u32> = snapshot.list_non_pod_interfaces_with_address().collect();
    let may_attach = |link: &Link| {
        link.kind == LinkKind::Bridge && (!are_backends_pods || podless.contains(&link.index))
            || !backends.has_backend_behind(link.index, snapshot.subnets(link.index))
    };
    let links = candidates
        .iter()
        .filter_map(|index| snapshot.links.get(index));
    links
        .filter(|link| !is_served(link) && may_attach(link))
        .map(|link| link.index)
        .take(MAX_DEVICES)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use lb_linux::net::Address;

    use super::*;

    const UPLINK: u32 = 1;
    const VLAN_ON_UPLINK: u32 = 2;
    const SECOND_CARD: u32 = 3;
    const VPN: u32 = 4;
    const BRIDGE_OF_GUESTS: u32 = 5;
    const BRIDGE_OF_CONTAINERS: u32 = 6;
    const DUMMY: u32 = 7;

    /// Returns a host on which each interface but the bridge ports has the address 10.0.INDEX.1/24.
    fn build_snapshot() -> NetworkSnapshot {
        use LinkKind::{Bridge, Dummy, Other, Stacked, TapOrNetkit, Veth};
        let links = [
            (UPLINK, Other, None),
            (VLAN_ON_UPLINK, Stacked, None),
            (SECOND_CARD, Other, None),
            (VPN, TapOrNetkit, None),
            (BRIDGE_OF_GUESTS, Bridge, None),
            (BRIDGE_OF_CONTAINERS, Bridge, None),
            (DUMMY, Dummy, None),
            (8, TapOrNetkit, Some(BRIDGE_OF_GUESTS)),
            (9, Veth, Some(BRIDGE_OF_CONTAINERS)),
        ];
        let links = links.map(|(index, kind, master)| Link {
            index,
            kind,
            master,
            parent: (kind == Stacked).then_some(UPLINK),
            vlan_id: (kind == Stacked).then_some(10),
            is_pod_interface_type: kind == Veth,
            ..Link::default()
        });
        let addresses = (UPLINK..=DUMMY).map(|interface| Address {
            interface,
            addr: Ipv4Addr::new(10, 0, interface as u8, 1).into(),
            prefix_len: 24,
            global: true,
            secondary: false,
            is_usable_as_source: true,
            created_at_uptime_centisecs: 0,
            is_abandoned_by_router: false,
        });
        NetworkSnapshot {
            links: links.into_iter().map(|link| (link.index, link)).collect(),
            addresses: addresses.collect(),
        }
    }

    fn select(
        backends: &BackendRoutes,
        may_have_containers: bool,
        are_backends_pods: bool,
    ) -> Vec<u32> {
        let selected = &BTreeSet::from([UPLINK]);
        Vec::from_iter(select_non_announcing_client_interfaces(
            &build_snapshot(),
            selected,
            backends,
            may_have_containers,
            are_backends_pods,
        ))
    }

    #[test]
    fn every_other_interface_to_clients_is_a_side_interface() {
        let (backends, podless) = (
            &BackendRoutes::default(),
            [SECOND_CARD, VPN, BRIDGE_OF_GUESTS],
        );
        assert_eq!(select(backends, false, false), podless);
        assert_eq!(
            select(backends, true, false),
            [&podless[..], &[BRIDGE_OF_CONTAINERS]].concat()
        );
    }

    #[test]
    fn a_bridge_with_a_backend_stays_a_side_interface_unless_it_is_that_of_pods() {
        let mut backends = BackendRoutes::default();
        for interface in [SECOND_CARD, BRIDGE_OF_GUESTS, BRIDGE_OF_CONTAINERS] {
            let backend = Ipv4Addr::new(10, 0, interface as u8, 9);
            backends.endpoints_on_this_node.insert(backend.into());
        }
        assert_eq!(
            select(&backends, true, false),
            [VPN, BRIDGE_OF_GUESTS, BRIDGE_OF_CONTAINERS]
        );
        assert_eq!(select(&backends, true, true), [VPN, BRIDGE_OF_GUESTS]);
        assert_eq!(select(&backends, false, false), [VPN, BRIDGE_OF_GUESTS]);
    }
}

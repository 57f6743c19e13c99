//! Tests the entries of local backends, and which slots need flow entries.

use std::collections::BTreeSet;

use lb_common::{Algorithm, maglev};
use lb_model::{Endpoint, NodeFacts, Service, TrafficPolicy};

use super::*;
use crate::{
    compile,
    image::MapImage,
    tests::{desired_from_list, tcp_frontend},
};

/// Returns a Maglev service in `nat` mode with these frontends and pods. Pods in 10.0.0.0/24 are
/// local.
fn maglev_service(frontends: &[&str], pods: &[&str]) -> Service {
    let endpoint = |addr: &&str| (addr.parse().expect("address"), Endpoint::default());
    Service {
        frontends: frontends.iter().map(|addr| tcp_frontend(addr)).collect(),
        algorithm: Algorithm::Maglev,
        maglev_slots: maglev::TABLE_SIZES[0],
        endpoints: pods.iter().map(endpoint).collect(),
        ..Service::default()
    }
}

fn test_node_facts() -> NodeFacts {
    NodeFacts {
        node_name: "nuc01".into(),
        local_endpoint_ips: (0..10).map(|n| [10, 0, 0, n].into()).collect(),
        node_port_addresses: BTreeSet::from([[192, 0, 2, 1].into()]),
        on_link_peer_addresses: BTreeMap::from([("nuc02".into(), [192, 168, 56, 102].into())]),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

fn compile_and_check_stable(
    services: &[Service],
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
) -> MapImage {
    let desired = desired_from_list(services);
    let image = compile(&desired, node_facts, live_state).expect("fits");
    let recompiled =
        compile(&desired, node_facts, &LiveMapState::from_image(&image)).expect("fits");
    assert_eq!(
        recompiled, image,
        "recompiling the applied state changed the image"
    );
    image
}

fn compile_from_scratch(services: &[Service]) -> MapImage {
    compile_and_check_stable(services, &test_node_facts(), &LiveMapState::default())
}

/// Returns whether the slots require flow entries, or `None` if the slots disagree or there are
/// none.
fn all_slots_need_flow_entries(image: &MapImage) -> Option<bool> {
    let slots = image
        .lookup_slots_by_table_offset
        .values()
        .flat_map(|slots| slots.iter());
    let mut slots = slots.map(|slot| slot.creates_flow_entries());
    let first = slots.next()?;
    slots
        .all(|is_stateful| is_stateful == first)
        .then_some(first)
}

const POD_A: &str = "10.0.0.2:8080";
const POD_B: &str = "10.0.0.3:8080";
const REMOTE_POD: &str = "10.0.1.2:8080";
const VIP: &str = "192.0.2.80:80";

#[test]
fn slots_track_all_flows_unless_all_nodes_forward_them_alike() {
    let mut dsr = maglev_service(&[VIP], &[REMOTE_POD]);
    dsr.remote_forwarding_mode = ForwardingMode::Dsr;
    for endpoint in dsr.endpoints.values_mut() {
        endpoint.node = Some("nuc02".into());
    }
    let nat = Service {
        remote_forwarding_mode: ForwardingMode::Nat,
        ..dsr.clone()
    };
    let local = Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        ..maglev_service(&[VIP], &[POD_A])
    };
    let local_policy = Service {
        external_policy: TrafficPolicy::Local,
        ..local.clone()
    };
    let node_facts = NodeFacts {
        vips_can_move_between_nodes: true,
        socket_lb_enabled: false,
        ..test_node_facts()
    };
    for (service, needs_entries) in [
        (dsr, false),
        (nat, true),
        (local, false),
        (local_policy, true),
    ] {
        let image = compile_and_check_stable(&[service], &node_facts, &LiveMapState::default());
        assert_eq!(all_slots_need_flow_entries(&image), Some(needs_entries));
    }
}

#[test]
fn a_removed_backend_keeps_its_entry_only_if_its_connections_are_kept() {
    let before =
        LiveMapState::from_image(&compile_from_scratch(&[maglev_service(&[VIP], &[POD_A])]));
    let after = desired_from_list(&[maglev_service(&[VIP], &[POD_B])]);
    for keeps_removed_backend_flows in [false, true] {
        let live_state = LiveMapState {
            keeps_removed_backend_flows,
            ..before.clone()
        };
        let image = compile(&after, &test_node_facts(), &live_state).expect("fits");
        let removed = frontend_key(&tcp_frontend(POD_A));
        assert_eq!(
            image.local_backends.contains_key(&removed),
            keeps_removed_backend_flows
        );
    }
}

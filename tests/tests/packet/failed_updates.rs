//! Tests recovery from a map update that fails partway through.

use aya::maps::HashMap;
use lb_common::{Frontend, FrontendMapValue, Port};
use lb_model::Service;

use crate::prelude::*;

/// Fills the `FRONTENDS` map to capacity with dummy entries, runs `action`, and removes those
/// entries.
fn with_full_frontends_map(node: &mut TestNode, action: impl FnOnce(&mut TestNode)) {
    let mut frontends: HashMap<_, Frontend, FrontendMapValue> = node.datapath.open_map("FRONTENDS");
    let addresses = (0..=u16::MAX).map(|n| [198, 18, (n >> 8) as u8, n as u8]);
    let addresses = addresses.map(std::net::Ipv4Addr::from);
    let fillers = addresses.map(|addr| Frontend::new(addr.into(), Port::new(9), 6));
    let try_insert = |frontend: &Frontend| {
        frontends
            .insert(frontend, &FrontendMapValue::new(0, false), 0)
            .is_ok()
    };
    let fillers: Vec<_> = fillers.take_while(try_insert).collect();
    action(node);
    for filler in fillers {
        frontends.remove(&filler).unwrap();
    }
}

/// Returns a node on which an update failed partway, and the services before and after that update.
/// The update adds a frontend and replaces the pods.
fn node_after_failed_update(family: &FamilyAddrs) -> (TestNode, [Service; 1], [Service; 1]) {
    let [first, other_pods @ ..] = family.local_pods;
    let before = [maglev_service(&[family.vip], &[first])];
    let after = [maglev_service(
        &[family.vip, family.second_frontend],
        &other_pods,
    )];
    let mut node = TestNode::new(&before);
    with_full_frontends_map(&mut node, |node| {
        let error = node.try_set_services(&after).unwrap_err();
        assert!(error.to_string().contains("FRONTENDS"), "{error}");
    });
    for pod in send_on_all_flows(&mut node, family, SYN) {
        assert!(family.local_pods.contains(&&pod[..]), "{pod}");
    }
    (node, before, after)
}

pub(crate) fn register_tests() {
    case("failed map update: a retry writes the missing entries").register_expensive(|| {
        for family in FAMILIES {
            let (mut node, _, after) = node_after_failed_update(&family);
            node.set_services(&after);
            let mut pods = send_on_all_flows(&mut node, &family, SYN);
            let more_clients = FLOW_COUNT..2 * FLOW_COUNT;
            pods.extend(more_clients.map(|n| {
                node.send_and_get_backend(
                    &family.tcp_to_vip(n, SYN).with_dst(family.second_frontend),
                )
            }));
            let is_new_pod = |pod: &String| family.local_pods[1..].contains(&&pod[..]);
            assert!(pods.iter().all(is_new_pod), "{pods:?}");
            assert_eq!(
                node.set_services(&after).total(),
                0,
                "a repeated update wrote again"
            );
            assert_eq!(
                node.restart_agent().set_services(&after).total(),
                0,
                "the maps were incomplete"
            );
        }
    });
    case("failed map update: a rollback leaves no partial entries behind").register_expensive(
        || {
            for family in FAMILIES {
                let (mut node, before, _) = node_after_failed_update(&family);
                node.set_services(&before);
                let pods = send_on_all_flows(&mut node, &family, SYN);
                assert_eq!(pods, vec![family.local_pods[0]; usize::from(FLOW_COUNT)]);
                assert_eq!(
                    node.set_services(&before).total(),
                    0,
                    "a repeated update wrote again"
                );
                // Reopen the datapath, to check the real map contents rather than the writer's cached
                // image.
                let mut node = node.restart_agent();
                let image = node.datapath.services.current_map_contents();
                assert_eq!((image.backends.len(), image.frontends.len()), (1, 1));
                assert_eq!(
                    node.set_services(&before).total(),
                    0,
                    "the rollback was incomplete"
                );
            }
        },
    );
}

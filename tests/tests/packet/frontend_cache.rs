//! Tests the direct-mapped frontend cache: every frontend must resolve to its own service, even if
//! cache indices collide.

use aya::maps::HashMap;
use lb_common::{Frontend, FrontendMapValue, Port, frontend_cache::FrontendCacheKey};

use crate::prelude::*;

/// Returns the `FRONTENDS` map key for a TCP port of the VIP.
fn frontend_key(port: u16) -> Frontend {
    Frontend::new(parse_addr(WEB_VIP).ip().into(), Port::new(port), 6)
}

fn vip_with_port(port: u16) -> String {
    format!("192.168.56.11:{port}")
}

/// Returns two frontends with the same cache index. The first has the lower port and occupies the
/// cache entry.
fn colliding_frontends() -> [String; 2] {
    let cache_index = |port| FrontendCacheKey::new(&frontend_key(port)).cache_index;
    let colliding_port =
        (1..=u16::MAX).find(|&port| port != 80 && cache_index(port) == cache_index(80));
    let mut ports = [
        80,
        colliding_port.expect("65,535 ports share 16,384 cache entries"),
    ];
    ports.sort_unstable();
    ports.map(vip_with_port)
}

/// Sends three segments from client `n` to `frontend`, and asserts that they are counted for that
/// frontend's service.
#[track_caller]
fn assert_counted_for_service(node: &mut TestNode, n: u16, frontend: &str) {
    let key = frontend_key(parse_addr(frontend).port());
    let service = node.datapath.services.current_map_contents().frontends[&key].service_index();
    let count = |node: &TestNode| {
        node.datapath
            .stats()
            .service_stats(service)
            .unwrap()
            .packets_from_clients
    };
    let before = count(node);
    for flags in [SYN, ACK, ACK] {
        node.send_and_get_pod(&V4.tcp_to_vip(n, flags).with_dst(frontend));
    }
    assert_eq!(count(node), before + 3, "{frontend}");
}

pub(crate) fn register_tests() {
    case("frontend cache: a moved frontend resolves to its new service, a removed one to none")
        .register(|| {
            let [a, b, _] = V4.local_pods;
            let [http, alternate, third, fourth] = [80, 81, 82, 83].map(vip_with_port);
            let mut node = TestNode::new(&[
                rr_service(&[&http, &alternate], &[a]),
                rr_service(&[&third], &[b]),
            ]);
            assert_counted_for_service(&mut node, 0, &http);
            let second = rr_service(&[&third, &http], &[b]);
            node.set_services(&[rr_service(&[&alternate], &[a]), second.clone()]);
            assert_counted_for_service(&mut node, 1, &http);
            assert_counted_for_service(&mut node, 2, &alternate);
            node.set_services(&[rr_service(&[&fourth], &[a]), second]);
            node.assert_unchanged(
                first_hook(),
                &V4.tcp_to_vip(2, ACK).with_dst(&alternate),
                VipPort,
            );
        });
    case("frontend cache: colliding frontends resolve correctly across restarts and updates")
        .register(|| {
            let [a, b, _] = V4.local_pods;
            let [lower, upper] = colliding_frontends();
            let services = [rr_service(&[&lower], &[a]), rr_service(&[&upper], &[b])];
            let mut node = TestNode::new(&services);
            assert_counted_for_service(&mut node, 3, &lower);
            assert_counted_for_service(&mut node, 4, &upper);
            let mut node = node.restart_agent();
            node.set_services(&[rr_service(&[], &[a]), services[1].clone()]);
            assert_counted_for_service(&mut node, 5, &upper);
            node.set_services(&services);
            assert_counted_for_service(&mut node, 6, &lower);
            assert_counted_for_service(&mut node, 7, &upper);
        });
    case("frontend cache: on a collision, the second frontend is found in the hash map").register(
        || {
            let [a, b, _] = V4.local_pods;
            let [lower, upper] = colliding_frontends();
            let mut node =
                TestNode::new(&[rr_service(&[&lower], &[a]), rr_service(&[&upper], &[b])]);
            assert_counted_for_service(&mut node, 8, &lower);
            assert_counted_for_service(&mut node, 9, &upper);
            // Once a frontend is removed from the hash map, only a cache hit can still forward its
            // packets. The slow path does not read the cache.
            for (n, frontend, forwards) in [(8, lower, has_fast_path()), (9, upper, false)] {
                let mut map: HashMap<_, Frontend, FrontendMapValue> =
                    node.datapath.open_map("FRONTENDS");
                map.remove(&frontend_key(parse_addr(&frontend).port()))
                    .unwrap();
                let ack = V4.tcp_to_vip(n, ACK).with_dst(&frontend).to_bytes();
                assert_eq!(node.send_unchecked(&ack) != ack, forwards, "{frontend}");
            }
        },
    );
}

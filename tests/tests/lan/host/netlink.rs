//! Netlink queries and notifications for links, addresses and routes, tested in a private network
//! namespace.

use std::{collections::BTreeSet, fmt::Write as _, net::IpAddr, time::Duration};

use lb_linux::net::{
    ChangedLinks, FloatingAddress, LinkCache, NetlinkClient, NetworkChanges, RouteCache, RouteKind,
    is_local_endpoint,
};
use naru_lab::UPLINK;
use naru_tests::{Netns, connect_with_veth};
use tokio::time::timeout;

use crate::support::{group::GroupBuilder, scene::NODE};

fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Creates a node with an uplink `eth0` and a pod interface `pod0`. Returns the node's namespace
/// and the namespace of the veth peers.
fn create_node() -> (Netns, Netns) {
    let (node, peer) = (Netns::new("node"), Netns::new("peer"));
    connect_with_veth(&node, "eth0", &peer, "lan0");
    connect_with_veth(&node, "pod0", &peer, "pod1");
    node.ip("addr add 192.0.2.1/24 dev eth0");
    node.ip("addr add 192.0.2.7/24 dev eth0");
    node.ip("addr add 2001:db8::1/64 dev eth0 nodad");
    node.ip("addr add 10.244.1.1/24 dev pod0");
    (node, peer)
}

/// Returns the first address of `count` consecutive /24 subnets in `first_octet`.0.0.0/8.
fn subnet_addresses(first_octet: u8, count: u16) -> Vec<IpAddr> {
    let subnets = (0..count).map(u16::to_be_bytes);
    subnets
        .map(|[high, low]| IpAddr::from([first_octet, high, low, 0]))
        .collect()
}

/// Adds a route for the /28 subnet of each destination.
fn add_routes(node: &Netns, destinations: &[IpAddr], next_hop: &str) {
    let mut batch = String::new();
    for destination in destinations {
        writeln!(batch, "route add {destination}/28 {next_hop}").unwrap();
    }
    let file = std::env::temp_dir().join(node.name());
    std::fs::write(&file, batch).unwrap();
    node.ip(&format!("-batch {}", file.display()));
    std::fs::remove_file(&file).unwrap();
}

#[test]
fn a_network_snapshot_lists_links_and_addresses() {
    let (node, _peer) = create_node();
    let snapshot =
        node.block_on(|| async { NetlinkClient::open().unwrap().snapshot().await.unwrap() });

    let eth0 = snapshot.link_named("eth0").unwrap();
    assert!(eth0.up && eth0.carrier && eth0.broadcast && eth0.mac.unwrap().is_unicast());
    assert!(!eth0.loopback && !eth0.noarp && eth0.master.is_none());
    assert_eq!(eth0.mtu, 1500);
    assert!(snapshot.link_named("lo").unwrap().loopback);
    assert_eq!(
        snapshot.link_named("eth9").unwrap_err().to_string(),
        "there is no interface eth9; this host has: lo, eth0, pod0"
    );

    let hosts = snapshot.host_addresses();
    for addr in ["127.0.0.1", "::1", "192.0.2.1", "192.0.2.7", "10.244.1.1"] {
        assert!(
            hosts.contains(&parse_ip(addr)),
            "{addr} is not in {hosts:?}"
        );
    }
    assert_eq!(
        snapshot.preferred_source_address(eth0.index, false),
        Some(parse_ip("192.0.2.1")),
        "the second address in the subnet is secondary"
    );
    assert_eq!(
        snapshot.preferred_source_address(eth0.index, true),
        Some(parse_ip("2001:db8::1")),
        "not the link-local one"
    );
}

#[test]
fn a_bridge_port_reports_its_master() {
    let (node, _peer) = create_node();
    node.ip("link add br0 type bridge");
    node.ip("link set eth0 master br0");
    let snapshot =
        node.block_on(|| async { NetlinkClient::open().unwrap().snapshot().await.unwrap() });
    assert_eq!(
        snapshot.link_named("eth0").unwrap().master,
        Some(snapshot.link_named("br0").unwrap().index)
    );
}

#[test]
fn route_lookups_classify_endpoints_as_local_remote_or_unreachable() {
    let (node, _peer) = create_node();
    node.ip("route add 10.244.2.0/24 via 192.0.2.2");
    node.ip("route add 10.244.3.0/24 via inet6 fe80::9 dev eth0");
    node.ip("route add unreachable 10.1.0.0/24");
    node.ip("route add prohibit 10.2.0.0/24");
    node.ip("route add blackhole 10.3.0.0/24");
    node.ip("-6 route add 2001:db8:2::/64 via 2001:db8::2");
    node.ip("-6 route add unreachable 2001:db8:3::/64");
    node.block_on(|| async {
        let net = NetlinkClient::open().unwrap();
        let snapshot = net.snapshot().await.unwrap();
        let index = |name| snapshot.link_named(name).unwrap().index;
        let (eth0, pod0) = (index("eth0"), index("pod0"));

        let own = net.route_to(parse_ip("192.0.2.1")).await.unwrap();
        assert_eq!(own.kind, RouteKind::Local);
        let pod = net.route_to(parse_ip("10.244.1.9")).await.unwrap();
        assert_eq!(
            (
                pod.kind,
                pod.egress_ifindex,
                pod.gateway,
                pod.preferred_source
            ),
            (
                RouteKind::Unicast,
                Some(pod0),
                None,
                Some(parse_ip("10.244.1.1"))
            )
        );
        let remote = net.route_to(parse_ip("10.244.2.9")).await.unwrap();
        assert_eq!(
            (remote.egress_ifindex, remote.gateway),
            (Some(eth0), Some(parse_ip("192.0.2.2")))
        );
        let by_v6 = net.route_to(parse_ip("10.244.3.9")).await.unwrap();
        assert_eq!(by_v6.gateway, Some(parse_ip("fe80::9")));
        let remote = net.route_to(parse_ip("2001:db8:2::9")).await.unwrap();
        assert_eq!(
            (remote.egress_ifindex, remote.gateway),
            (Some(eth0), Some(parse_ip("2001:db8::2")))
        );
        for unreachable in [
            "10.1.0.1",
            "10.2.0.1",
            "10.3.0.1",
            "203.0.113.1",
            "2001:db8:3::1",
            "2001:db8:9::1",
        ] {
            let route = net.route_to(parse_ip(unreachable)).await.unwrap();
            assert_eq!(route.kind, RouteKind::Unreachable, "{unreachable}");
        }

        let endpoints = [
            "192.0.2.1",
            "192.0.2.50",
            "10.244.1.9",
            "10.244.2.9",
            "10.1.0.1",
        ];
        let mut routes = RouteCache::default();
        let all = BTreeSet::from(endpoints.map(parse_ip));
        routes
            .cache_routes_and_evict_others(&net, all.clone())
            .await
            .unwrap();
        let local = |routes: &RouteCache| -> BTreeSet<IpAddr> {
            let attached = BTreeSet::from([eth0]);
            let local = routes
                .iter()
                .filter(|(_, route)| is_local_endpoint(route, &attached));
            local.map(|(ip, _)| ip).collect()
        };
        assert_eq!(
            local(&routes),
            BTreeSet::from([parse_ip("192.0.2.1"), parse_ip("10.244.1.9")]),
            "the host itself and the pod"
        );

        node.ip("route add 10.244.2.9/32 dev pod0");
        routes
            .cache_routes_and_evict_others(&net, all.clone())
            .await
            .unwrap();
        assert!(
            !local(&routes).contains(&parse_ip("10.244.2.9")),
            "the cached route must be reused"
        );
        routes = RouteCache::default();
        routes
            .cache_routes_and_evict_others(&net, all)
            .await
            .unwrap();
        assert!(local(&routes).contains(&parse_ip("10.244.2.9")));
        routes
            .cache_routes_and_evict_others(&net, BTreeSet::new())
            .await
            .unwrap();
        assert_eq!(routes.iter().count(), 0, "unused routes must be evicted");
    });
}

#[test]
fn netlink_changes_are_delivered_and_coalesced() {
    let (node, _peer) = create_node();
    // A link-local address would cause an event of its own when its duplicate address detection ends.
    for link in ["eth0", "pod0"] {
        node.ip(&format!("link set {link} addrgenmode none"));
        node.ip(&format!("-6 addr flush dev {link} scope link"));
    }
    node.block_on(|| async {
        let net = NetlinkClient::open().unwrap();
        let mut events = net.subscribe().unwrap();
        let quiet = timeout(Duration::from_millis(200), events.next()).await;
        assert!(quiet.is_err(), "nothing happened, yet {quiet:?}");

        node.ip("addr add 192.0.2.8/24 dev eth0");
        let changes = events.next().await.unwrap();
        assert!(changes.addresses && changes.links.is_empty(), "{changes:?}");

        net.route_to(parse_ip("2001:db8:5::1")).await.unwrap();
        node.ip("-6 route add 2001:db8:5::/64 dev eth0");
        let changes = events.next().await.unwrap();
        assert_eq!(
            changes,
            NetworkChanges {
                routes: true,
                ..NetworkChanges::default()
            }
        );

        // A routing daemon can change a nexthop object that routes refer to, so that counts as a
        // route change.
        node.ip("nexthop add id 7 dev eth0");
        let changes = events.next().await.unwrap();
        assert!(changes.routes, "{changes:?}");

        // Taking a link down also removes its addresses and routes. All of that is coalesced into a
        // few notifications.
        node.ip("link set eth0 down");
        let mut seen = NetworkChanges::default();
        let mut notifications = 0;
        while let Ok(changes) = timeout(Duration::from_millis(300), events.next()).await {
            seen |= changes.unwrap();
            notifications += 1;
        }
        let eth0 = net
            .snapshot()
            .await
            .unwrap()
            .link_named("eth0")
            .unwrap()
            .index;
        let links = ChangedLinks::Listed([eth0].into());
        assert_eq!(
            seen,
            NetworkChanges {
                links,
                rules: false,
                ..NetworkChanges::ALL
            }
        );
        assert!(notifications <= 3, "{notifications} notifications");
    });
}

#[test]
fn cached_links_equal_a_dump_after_each_change() {
    let (node, peer) = create_node();
    let many = (0..40).map(|n| {
        format!(
            "link add many{n} up type veth peer many{n} netns {}\n",
            peer.name()
        )
    });
    let changes = [
        format!(
            "link add pod1 up type veth peer inner1 netns {}",
            peer.name()
        ),
        "link add pod2 up type veth peer inner2".to_owned(),
        format!("link set inner2 netns {}", peer.name()),
        "link add br0 up type bridge".to_owned(),
        "link set pod0 master br0".to_owned(),
        "link set pod0 mtu 1400".to_owned(),
        "link del br0".to_owned(),
        many.collect(),
        "link set pod0 down".to_owned(),
        "link set pod0 name renamed".to_owned(),
        "link del renamed".to_owned(),
    ];
    node.block_on(|| async {
        let (net, mut cache) = (NetlinkClient::open().unwrap(), LinkCache::default());
        let mut events = net.subscribe().unwrap();
        let mut expect_equal = async |change: &str| {
            while let Ok(changes) = timeout(Duration::from_millis(100), events.next()).await {
                cache.invalidate(changes.unwrap().links);
            }
            assert_eq!(
                *cache.read(&net).await.unwrap(),
                net.links().await.unwrap(),
                "{change}"
            );
        };
        expect_equal("the start").await;
        assert!(
            node.exec("tc qdisc add dev pod0 root pfifo")
                .await
                .status
                .success()
        );
        expect_equal("a qdisc").await;
        for change in changes {
            change.lines().for_each(|line| node.ip(line));
            expect_equal(&change).await;
        }
    });
}

#[test]
fn a_netlink_notification_is_not_lost_when_the_waiting_future_is_cancelled() {
    let (node, _peer) = create_node();
    node.block_on(|| async {
        let mut events = NetlinkClient::open().unwrap().subscribe().unwrap();
        node.ip("addr add 192.0.2.8/24 dev eth0");
        // Long enough to read the netlink messages, but shorter than the coalescing delay.
        let early = timeout(Duration::from_millis(5), events.next()).await;
        assert!(early.is_err());
        let changes = timeout(crate::support::scene::WAIT_TIMEOUT, events.next()).await;
        assert!(changes.unwrap().unwrap().addresses);
    });
}

#[test]
fn a_netlink_buffer_overflow_marks_all_network_state_as_changed_and_notifications_resume() {
    let (node, _peer) = create_node();
    node.block_on(|| async {
        let net = NetlinkClient::open().unwrap();
        let mut events = net.subscribe().unwrap();
        // Generate far more notifications than the socket buffer holds, without reading them.
        let destinations = subnet_addresses(10, 4000);
        net.watch_routes_to(&destinations).unwrap();
        add_routes(&node, &destinations, "dev eth0");

        assert_eq!(events.next().await.unwrap(), NetworkChanges::ALL);
        while timeout(Duration::from_millis(200), events.next())
            .await
            .is_ok()
        {}
        node.ip("addr add 192.0.2.8/24 dev eth0");
        assert!(
            events.next().await.unwrap().addresses,
            "notifications must resume after the overflow"
        );
    });
}

#[test]
fn concurrent_netlink_queries_from_several_tasks_all_succeed() {
    let (node, _peer) = create_node();
    node.block_on(|| async {
        let net = NetlinkClient::open().unwrap();
        let query = |net: NetlinkClient| async move {
            for _ in 0..200 {
                net.snapshot().await.unwrap();
                net.links().await.unwrap();
            }
        };
        tokio::join!(query(net.clone()), query(net.clone()), query(net));
    });
}

#[test]
fn only_route_changes_that_cover_a_looked_up_destination_are_reported() {
    let (node, _peer) = create_node();
    node.block_on(|| async {
        let net = NetlinkClient::open().unwrap();
        let mut events = net.subscribe().unwrap();
        // More scattered destinations than the socket filter has ranges.
        let mut backends: BTreeSet<IpAddr> =
            (0..200).map(|subnet| [100, subnet, 3, 7].into()).collect();
        backends.insert(parse_ip("fd00:7::9"));
        let mut routes = RouteCache::default();
        let lookups = routes.cache_routes_and_evict_others(&net, backends);
        lookups.await.unwrap();
        let mut has_route_changed = async || {
            let mut changed = false;
            while let Ok(changes) = timeout(Duration::from_millis(100), events.next()).await {
                changed |= changes.unwrap().routes;
            }
            changed
        };

        // These would overflow the socket buffer unless the kernel discarded them.
        add_routes(&node, &subnet_addresses(32, 4000), "via 192.0.2.2");
        for prefix in [
            "100.9.3.8/32",
            "100.9.4.0/24",
            "fd00:7:1::/48",
            "fd00:8::/32",
        ] {
            node.ip(&format!("route add {prefix} dev eth0"));
        }
        assert!(!has_route_changed().await);

        for change in [
            "add 100.9.3.7/32 dev eth0",
            "del 100.9.3.7/32 dev eth0",
            "add blackhole 100.199.0.0/16",
            "add 64.0.0.0/2 via 192.0.2.2 table 7",
            "add default via 192.0.2.2",
            "add fd00:7::/112 dev eth0",
            "add fc00::/7 dev eth0",
        ] {
            node.ip(&format!("route {change}"));
            assert!(has_route_changed().await, "{change}");
        }
    });
}

#[test]
fn each_of_many_destinations_gets_its_own_route() {
    let (node, _peer) = create_node();
    let destinations = subnet_addresses(32, 900);
    let (through_router, rest) = destinations.split_at(301);
    let (on_link, unreachable) = rest.split_at(299);
    add_routes(&node, through_router, "via 192.0.2.2");
    add_routes(&node, on_link, "dev pod0");
    node.block_on(|| async {
        let (net, mut routes) = (NetlinkClient::open().unwrap(), RouteCache::default());
        let lookups =
            routes.cache_routes_and_evict_others(&net, destinations.iter().copied().collect());
        lookups.await.unwrap();
        assert_eq!(routes.iter().count(), destinations.len());
        for (ip, route) in routes.iter() {
            assert_eq!(route.gateway.is_some(), through_router.contains(&ip));
            let is_unreachable = route.kind == RouteKind::Unreachable;
            assert_eq!(is_unreachable, unreachable.contains(&ip), "{ip}");
        }
    });
}

#[test]
fn removing_the_first_floating_address_of_a_subnet_leaves_the_others() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let host = lab.netns(NODE);
    let sysctl = format!("ipv4/conf/{UPLINK}/promote_secondaries");
    host.set_sysctls(&[("ipv4/conf/all/promote_secondaries", "0"), (&sysctl, "0")])
        .unwrap();
    host.run_inside(|| {
        let ifindex = nix::net::if_::if_nametoindex(UPLINK).unwrap();
        let [first, second] = ["203.0.113.1/24", "203.0.113.2/24"].map(|address| {
            let floating = FloatingAddress {
                address: address.parse().unwrap(),
                ifindex,
            };
            floating.install(Duration::from_secs(60)).unwrap();
            floating
        });
        first.remove().unwrap();
        assert_eq!(FloatingAddress::list_installed().unwrap(), [second]);
        assert_eq!(
            std::fs::read_to_string(format!("/proc/sys/net/{sysctl}")).unwrap(),
            "0\n"
        );
    })
    .unwrap();
}

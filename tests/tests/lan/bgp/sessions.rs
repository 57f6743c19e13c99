//! BGP and BFD sessions under adverse conditions: distant and strict routers, other daemons on the
//! node, and addresses that are missing or change.

use std::{fs, io::Read, net::UdpSocket, thread::sleep, time::Duration};

use naru_lab::{IpFamilies, Lab, Manifests, Process, ServiceSpec, UPLINK};
use naru_tests::Bird;
use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::GroupBuilder,
    scene::{CLIENT_ADDRESS, NODE, Scene, assert_contains_all, find_row, json_rows, wait_until},
};

const COMMON_RESOURCES: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [10.99.7.1/32]}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: all, namespace: metallb-system}
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {name: default, namespace: metallb-system}
spec: {}
";

/// Starts an agent in AS 64512 with the VIP 10.99.7.1, and with BGPPeers given as name and fields.
fn start_agent(lab: Lab, peers: &[(&str, &str)]) -> Scene {
    let mut resources = COMMON_RESOURCES.to_owned();
    for (name, fields) in peers {
        resources += &format!(
            "---\napiVersion: metallb.io/v1beta2\nkind: BGPPeer\n\
             metadata: {{name: {name}, namespace: metallb-system}}\nspec: {{myASN: 64512, {fields}}}\n"
        );
    }
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    manifests.write_file("routed.yaml", &resources).unwrap();
    let scene = Scene::start_agent(lab, manifests, &["--metrics", "127.0.0.1:7948"]);
    scene.expose_service(
        &ServiceSpec::new("web", [10, 99, 7, 1].into(), 80, 3000).with_pool_address(),
    );
    scene
}

/// Starts BIRD on the client with a BFD protocol and BGP protocols, each given as its options.
fn start_router<'a>(lab: &'a Lab, bfd: &str, sessions: &[&str]) -> Bird<'a> {
    let mut config =
        format!("router id {CLIENT_ADDRESS};\nprotocol device {{}}\nprotocol bfd {{ {bfd} }}\n");
    for options in sessions {
        config += &format!(
            "protocol bgp {{ {options}; passive on; error wait time 1, 1; \
             ipv4 {{ import all; export none; }}; }}\n"
        );
    }
    Bird::start(lab, &config)
}

/// BIRD with one BFD session, which logs its state changes.
struct OtherBfdDaemon(Process);

impl OtherBfdDaemon {
    fn start(lab: &Lab, machine: &str, neighbour: &str) -> Self {
        let file = |suffix: &str| lab.dir().join(format!("bird-{machine}.{suffix}"));
        let config = format!(
            "log stderr all; router id 1.1.1.1; protocol device {{}} protocol bfd {{ \
             debug {{ events }}; interface \"*\" {{ interval 300 ms; }}; neighbor {neighbour}; }}"
        );
        fs::write(file("conf"), config).unwrap();
        let args = [
            "-f".into(),
            "-c".into(),
            file("conf"),
            "-s".into(),
            file("ctl"),
        ];
        Self(
            lab.netns(machine)
                .spawn_process("bird", &args, &file("log"))
                .unwrap(),
        )
    }

    /// Whether the session has come up, and has never gone down since.
    fn is_up(&self) -> bool {
        let log = self.0.read_log();
        log.contains("to Up") && !log.contains("from Up")
    }
}

fn session(scene: &Scene, name: &str) -> Value {
    let sessions = scene.cli_json("bgp");
    match json_rows(&sessions).is_empty() {
        true => Value::Null,
        false => find_row(&sessions, "name", name).clone(),
    }
}

#[test]
fn distant_routers_and_a_router_with_ttl_security_get_sessions_without_extra_fields() {
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    // The client's addresses in 10.77.0.0/24 are behind the second node.
    let hop = lab.netns("nuc02");
    let no_redirects = [
        "ipv4/conf/all/send_redirects",
        "ipv4/conf/eth0/send_redirects",
    ];
    hop.set_sysctls(&no_redirects.map(|key| (key, "0")))
        .unwrap();
    for (machine, commands) in [
        (NODE, "route add 10.77.0.0/24 via 192.168.56.102"),
        ("nuc02", "route add 10.77.0.0/24 via 192.168.56.1"),
        (
            "client",
            "address add 10.77.0.1/32 dev lo\naddress add 10.77.0.2/32 dev lo\n\
             route add 192.168.56.101 via 192.168.56.102 table 7\n\
             rule add from 10.77.0.0/24 table 7",
        ),
    ] {
        lab.netns(machine).run_ip_batch(commands).unwrap();
    }
    let scene = start_agent(
        lab,
        &[
            (
                "reflector",
                "peerASN: 64512, peerAddress: 10.77.0.1, connectTime: 1s, bfdProfile: default",
            ),
            (
                "distant",
                "peerASN: 64513, peerAddress: 10.77.0.2, peerPort: 1179, connectTime: 1s",
            ),
            (
                "gtsm",
                "peerASN: 64513, peerAddress: 192.168.56.1, peerPort: 2179, connectTime: 1s",
            ),
        ],
    );
    let router = start_router(
        &scene.lab,
        "",
        &[
            "local 10.77.0.1 as 64512; neighbor 192.168.56.101 as 64512; bfd yes",
            "local 10.77.0.2 port 1179 as 64513; neighbor 192.168.56.101 port 1179 as 64512; multihop",
            "local 192.168.56.1 port 2179 as 64513; neighbor 192.168.56.101 port 2179 as 64512; ttl security on",
        ],
    );
    for protocol in ["bgp1", "bgp2", "bgp3"] {
        wait_until(&format!("{protocol} has the route"), || {
            let routes = router.run_birdc(&format!("show route protocol {protocol}"));
            routes.contains("10.99.7.1/32")
        });
    }
    wait_until("multihop BFD is up on both sides", || {
        session(&scene, "reflector")["bfd"]["up"] == true
            && router.run_birdc("show bfd sessions").contains("Up")
    });
}

#[test]
fn bfd_that_is_down_is_reported_and_bfd_neither_waits_for_bgp_nor_yields_to_another_daemon() {
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let hold_port = || UdpSocket::bind("0.0.0.0:3784").unwrap();
    let other_program = lab.netns(NODE).run_inside(hold_port).unwrap();
    let fields = "peerASN: 64513, peerAddress: 192.168.56.1, connectTime: 1s, bfdProfile: default";
    let scene = start_agent(lab, &[("router", fields)]);
    let router = start_router(
        &scene.lab,
        "interface \"*\" { interval 300 ms; }; neighbor 192.168.56.101;",
        &["local 192.168.56.1 as 64513; neighbor 192.168.56.101 as 64512"],
    );
    let cause = "another program holds UDP port 3784";
    let finding = wait_for_own_finding(&scene.agent, "bfd-session-down", "warning", "router");
    assert_contains_all(&finding.to_string(), &["192.168.56.1:179", cause]);
    assert_contains_all(
        &scene.cli_text("bgp"),
        &["established", "down since", cause],
    );
    let metrics = scene
        .node()
        .run_shell("curl -sS http://127.0.0.1:7948/metrics");
    let is_down = "metallb_bfd_session_up{peer=\"192.168.56.1\",vrf=\"default\"} 0";
    assert_contains_all(&metrics.unwrap(), &[is_down]);

    router.run_birdc("disable bgp1");
    wait_until("BGP is down", || {
        session(&scene, "router")["established"] == false
    });
    drop(other_program);
    let bfd = || session(&scene, "router")["bfd"].clone();
    wait_until("BFD is up without BGP", || bfd()["up"] == true);
    router.run_birdc("enable bgp1");
    wait_until("BGP is up", || {
        session(&scene, "router")["established"] == true
    });
    wait_until_cleared(&scene.agent, "bfd-session-down");
    wait_until("the warnings end", || {
        scene.status()["warnings"] == serde_json::json!([])
    });

    // BIRD on the node binds the same port, for a session with another machine.
    let bird = OtherBfdDaemon::start(&scene.lab, NODE, "192.168.56.102");
    let _neighbour = OtherBfdDaemon::start(&scene.lab, "nuc02", "192.168.56.101");
    wait_until("the session of the node's BIRD is up", || bird.is_up());
    // Wait for longer than the detection time.
    sleep(Duration::from_secs(2));
    assert_eq!(
        (&bfd()["up"], &bfd()["times_down"]),
        (&true.into(), &0.into())
    );
    scene.agent.restart().unwrap();
    wait_until("a restarted agent shares the port", || bfd()["up"] == true);
}

#[test]
fn another_daemons_bfd_session_with_the_same_router_is_reported_and_left_alone() {
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let router = OtherBfdDaemon::start(&lab, "client", "192.168.56.101");
    let other_daemon = OtherBfdDaemon::start(&lab, NODE, "192.168.56.1");
    wait_until("the other daemon's session is up", || {
        router.is_up() && other_daemon.is_up()
    });
    let fields = "peerASN: 64513, peerAddress: 192.168.56.1, bfdProfile: default";
    let scene = start_agent(lab, &[("router", fields)]);
    wait_until("the other session is reported", || {
        let log = scene.agent.read_log();
        log.contains("another program on this node has a BFD session")
    });
    assert!(router.is_up() && other_daemon.is_up());
}

#[test]
fn the_router_has_only_the_new_next_hop_soon_after_the_hosts_address_changes() {
    // Both timers are longer than the test waits.
    let fields = "peerASN: 64513, peerAddress: 192.168.56.1, connectTime: 60s, holdTime: 90s";
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let options = "local 192.168.56.1 as 64513; neighbor range 192.168.56.0/24 as 64512";
    let config = lab.dir().join("bird.conf");
    let socket = lab.dir().join("bird.ctl");
    let text = format!(
        "router id {CLIENT_ADDRESS}; protocol device {{}} \
         protocol bgp {{ {options}; ipv4 {{ import all; export none; }}; }}"
    );
    fs::write(&config, text).unwrap();
    let args = [
        "-f".into(),
        "-c".into(),
        config,
        "-s".into(),
        socket.clone(),
    ];
    let log = lab.dir().join("bird.log");
    let _bird = lab
        .netns("client")
        .spawn_process("bird", &args, &log)
        .unwrap();
    let scene = start_agent(lab, &[("router", fields)]);
    let wait_for_only_next_hop = |next_hop: &str| {
        wait_until(&format!("the only next hop is {next_hop}"), || {
            let show = format!("birdc -s {} show route", socket.display());
            let routes = scene
                .lab
                .netns("client")
                .run_shell(&show)
                .unwrap_or_default();
            routes.matches("via ").count() == 1 && routes.contains(&format!("via {next_hop} "))
        });
    };
    wait_for_only_next_hop("192.168.56.101");
    let change = "address del 192.168.56.101/24 dev eth0\naddress add 192.168.56.111/24 dev eth0";
    scene.node().run_ip_batch(change).unwrap();
    wait_for_only_next_hop("192.168.56.111");

    // The host can also be without an address for a while. The router's ACKs do not reach a removed
    // address, so TCP would retransmit an unacknowledged UPDATE instead of the NOTIFICATION.
    wait_until("the router has acknowledged the UPDATE", || {
        let sockets = "ss -Htni state established src 192.168.56.111 dport = :179";
        let socket = scene.node().run_shell(sockets).unwrap();
        !socket.is_empty() && !socket.contains("unacked:")
    });
    scene
        .node()
        .run_ip_batch("address del 192.168.56.111/24 dev eth0")
        .unwrap();
    wait_until("the session is down", || {
        session(&scene, "router")["established"] == false
    });
    scene
        .node()
        .run_ip_batch("address add 192.168.56.121/24 dev eth0")
        .unwrap();
    wait_for_only_next_hop("192.168.56.121");
}

#[test]
fn a_node_without_ipv4_on_its_uplink_has_a_router_id_and_advertises_its_mac_address() {
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    lab.netns(NODE)
        .run_shell("ip -4 address flush dev eth0")
        .unwrap();
    let open_icmpv6 = || Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
    let mut icmpv6 = lab.netns("client").run_inside(open_icmpv6).unwrap();
    icmpv6
        .set_read_timeout(Some(Duration::from_secs(15)))
        .unwrap();
    let [router_ip, node_ip] =
        [CLIENT_ADDRESS, [192, 168, 56, 101].into()].map(|ip| IpFamilies::Ipv6.primary_address(ip));
    let numbered = format!("peerASN: 64513, peerAddress: '{router_ip}', connectTime: 1s");
    let unnumbered = "peerASN: 64513, interface: eth0";
    let scene = start_agent(lab, &[("numbered", &numbered), ("unnumbered", unnumbered)]);
    let options = format!("local {router_ip} as 64513; neighbor {node_ip} as 64512");
    let router = start_router(&scene.lab, "", &[&options]);
    let neighbour_id = || {
        let details = router.run_birdc("show protocols all bgp1");
        let id = details
            .lines()
            .find_map(|line| line.trim().strip_prefix("Neighbor ID:"));
        id.filter(|_| details.contains("Established"))
            .map(|id| id.trim().to_owned())
    };
    wait_until("the session has a derived router ID", || {
        neighbour_id().is_some()
    });
    scene
        .node()
        .run_ip_batch("address add 10.0.0.101/32 dev lo")
        .unwrap();
    wait_until(
        "a new session has the loopback's address as its router ID",
        || {
            let is_loopback = neighbour_id().map(|id| id == "10.0.0.101");
            if is_loopback == Some(false) {
                router.run_birdc("restart bgp1");
            }
            is_loopback == Some(true)
        },
    );

    let mut message = [0; 128];
    let length = loop {
        let length = icmpv6.read(&mut message).unwrap();
        if message[0] == 134 {
            break length;
        }
    };
    let mac = scene.node().mac_address(UPLINK).unwrap();
    assert_eq!(message[16..length], [&[1, 1], &mac[..]].concat());
}

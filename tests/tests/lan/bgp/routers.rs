//! VIPs that are reachable only through BGP, tested against BIRD, FRRouting and GoBGP.

use std::path::Path;

use naru_lab::{AgentOptions, Endpoint, IpFamilies, Lab, Manifests, ServiceSpec};
use naru_tests::Bird;

use crate::support::{
    finding_queries::{wait_for_finding, wait_for_own_finding, wait_until_cleared},
    group::GroupBuilder,
    scene::{
        CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, assert_contains_all, naru_binary, string_field,
        wait_until,
    },
};

/// The configuration of BIRD on the client, which installs the routes it learns in the client's
/// routing table.
const BIRD_CONFIG: &str = "\
router id 192.168.56.1;
protocol device {}
protocol kernel { ipv4 { export all; }; }
protocol kernel { ipv6 { export all; }; }
protocol bfd { interface \"eth0\" { min rx interval 100 ms; min tx interval 100 ms; }; }
protocol bgp node {
  local 192.168.56.1 as 65010;
  neighbor 192.168.56.101 as 4200000001;
  password \"ferry\";
  passive on;
  bfd yes;
  error wait time 1, 1;
  ipv4 { import all; export none; };
  ipv6 { import all; export none; };
}
";

const RESOURCES: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [10.99.7.0/24, 'fd00:99::/124']}
---
apiVersion: metallb.io/v1beta1
kind: Community
metadata: {name: marks, namespace: metallb-system}
spec: {communities: [{name: lab, value: '65010:7'}]}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: all, namespace: metallb-system}
spec: {communities: [lab, 'large:65010:1:2'], asPathPrepend: 1}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system}
spec: {myASN: 7, localASN: 4200000001, peerASN: 65010, peerAddress: 192.168.56.1, password: PASSWORD, connectTime: 1s,
       bfdProfile: quick}
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {name: quick, namespace: metallb-system}
spec: {receiveInterval: 100, transmitInterval: 100}
";

/// The address of the agent's metrics endpoint.
const METRICS_ADDRESS: &str = "127.0.0.1:7948";

const IPV6_SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: six, namespace: default}
spec: {type: LoadBalancer, ipFamilies: [IPv6], ports: [{port: 80, targetPort: 3000}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: six-1, namespace: default, labels: {kubernetes.io/service-name: six}}
addressType: IPv6
endpoints: [{addresses: ['POD'], conditions: {ready: true}, nodeName: nuc01}]
ports: [{port: 3000, protocol: TCP}]
";

/// Returns BIRD's listing of the routes learned from the node, with their attributes.
fn learned_routes(router: &Bird<'_>) -> String {
    router.run_birdc("show route all protocol node")
}

fn write_bgp_resources(manifests: &Manifests, password: &str) {
    let mut text = RESOURCES.replace("PASSWORD", password);
    if text.contains("interface") {
        text = text.replace("peerAddress: 192.168.56.1, ", "");
    }
    manifests.write_file("routed.yaml", &text).unwrap();
}

/// Starts the agent with a Service whose VIP is advertised by BGP.
fn start_with_bgp_service(lab: Lab, password: &str) -> (Scene, ServiceSpec) {
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    write_bgp_resources(&manifests, password);
    let scene = Scene::start_agent(lab, manifests, &["--metrics", METRICS_ADDRESS]);
    let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000).with_pool_address();
    scene.expose_service(&service);
    (scene, service)
}

/// Adds an IPv6 Service for the same pod.
fn add_ipv6_service(scene: &Scene) {
    let pod = IpFamilies::Ipv6.primary_address(scene.pods()[0].address);
    let manifest = IPV6_SERVICE.replace("POD", &pod.to_string());
    scene.manifests.write_file("six.yaml", &manifest).unwrap();
}

#[test]
fn bird_has_a_route_to_a_vip_only_while_the_node_can_serve_it() {
    let lab = GroupBuilder::nodes(3)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let (scene, service) = start_with_bgp_service(lab, "wrong");
    let router = Bird::start(&scene.lab, BIRD_CONFIG);
    let session = || scene.status()["routers"][0].clone();
    wait_until(
        "the session reports an error for the wrong password",
        || {
            session()["error"]
                .as_str()
                .is_some_and(|error| error.contains("no answer"))
        },
    );
    wait_for_own_finding(&scene.agent, "bgp-session-down", "trouble", "router");
    assert_eq!(scene.status()["troubles"][0]["kind"], "session-down");
    let text = RESOURCES.replace("bfdProfile: quick", "vrf: red");
    scene.manifests.write_file("routed.yaml", &text).unwrap();
    wait_until("the missing VRF is reported", || {
        let output = scene.agent.run_cli(&["bgp"]).unwrap();
        output.contains("192.168.56.1:179 vrf red")
            && output.contains("this node has no VRF red; add it")
    });
    write_bgp_resources(&scene.manifests, "ferry, interface: eth7");
    wait_until("the missing interface is reported", || {
        let output = session()["error"].to_string();
        output.contains("cannot peer on eth7; correct spec.interface")
    });
    write_bgp_resources(&scene.manifests, "ferry");
    wait_until("the session is established", || {
        session()["established"] == true
    });
    wait_until_cleared(&scene.agent, "bgp-session-down");
    let pod_responds = || scene.client().get(&service.url("/")).is_ok();
    wait_until(
        "the client reaches the VIP by the learned route",
        pod_responds,
    );
    let learnt = learned_routes(&router);
    for expected in ["10.99.7.0/32", "(65010,7)", "(65010, 1, 2)", "4200000001"] {
        assert!(learnt.contains(expected), "{expected}: {learnt}");
    }
    assert_eq!(session()["routes"], 1);
    assert_eq!(scene.cli_json("bgp")[0]["routes"], 1);
    assert!(
        scene
            .agent
            .run_cli(&["owner", "10.99.7.0"])
            .unwrap()
            .contains("it is advertised only by BGP")
    );
    assert_eq!(scene.status()["troubles"], serde_json::json!([]));
    add_ipv6_service(&scene);
    let node = IpFamilies::Ipv6.primary_address(NODE_ADDRESS);
    wait_until("the IPv4 session advertises IPv6 routes", || {
        let learnt = learned_routes(&router);
        learnt.contains("fd00:99::/128") && learnt.contains(&format!("via {node}"))
    });
    scene.manifests.remove_file("six.yaml").unwrap();
    assert_eq!(session()["address"], format!("{CLIENT_ADDRESS}:179"));

    scene
        .manifests
        .write_endpoints(&service, [] as [Endpoint; 0])
        .unwrap();
    wait_until("the route is withdrawn without endpoints", || {
        !learned_routes(&router).contains("10.99.7.0")
    });
    scene.expose_service(&service);
    wait_until("the route returns with the endpoint", pod_responds);

    scene.agent.stop().unwrap();
    assert!(
        !learned_routes(&router).contains("10.99.7.0"),
        "{NODE} still has a route"
    );
    scene.agent.restart().unwrap();
    wait_until("the restarted agent advertises the route", pod_responds);

    wait_until("the BFD session is up", || {
        router.run_birdc("show bfd sessions").contains("Up")
    });
    let metric = |name: &str| {
        let curl = format!("curl -sS http://{METRICS_ADDRESS}/metrics");
        let page = scene.lab.netns(NODE).run_shell(&curl).unwrap();
        let line = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = line.unwrap_or_else(|| panic!("no {name} in {page}"));
        value.parse::<u64>().unwrap()
    };
    let bgp = |name: &str| {
        metric(&format!(
            "metallb_bgp_{name}{{peer=\"{CLIENT_ADDRESS}:179\",vrf=\"default\"}}"
        ))
    };
    let bfd = |name: &str| {
        metric(&format!(
            "metallb_bfd_{name}{{peer=\"{CLIENT_ADDRESS}\",vrf=\"default\"}}"
        ))
    };
    assert_eq!([bgp("session_up"), bgp("announced_prefixes_total")], [1, 1]);
    assert_eq!([bgp("opens_sent"), bgp("opens_received")], [1, 1]);
    assert_eq!(bgp("notifications_sent"), 0);
    // One UPDATE for the route, and an End-of-RIB marker for each address family.
    assert_eq!(bgp("updates_total"), 3);
    for name in [
        "keepalives_sent",
        "keepalives_received",
        "updates_total_received",
    ] {
        assert!(bgp(name) > 0, "{name}");
    }
    let sum = ["opens_sent", "keepalives_sent", "updates_total"].map(bgp);
    assert!(bgp("total_sent") >= sum.iter().sum(), "{sum:?}");
    assert!(bgp("total_received") > 2);
    wait_until("the node reports BFD as up", || bfd("session_up") == 1);
    assert_eq!(
        [bfd("session_up_events"), bfd("session_down_events")],
        [1, 0]
    );
    assert!(bfd("control_packet_input") > 1 && bfd("control_packet_output") > 1);
    let announced = format!(
        "metallb_speaker_announced{{service=\"default/web\",protocol=\"bgp\",node=\"{NODE}\",\
         ip=\"10.99.7.0\"}}"
    );
    assert_eq!(metric(&announced), 1);
    let port = scene.lab.switch_port_name(NODE).unwrap();
    let set_link = |state: &str| {
        scene
            .lab
            .netns("lan")
            .run_ip_batch(&format!("link set {port} {state}\n"))
    };
    set_link("down").unwrap();
    wait_until(
        "BFD removes the route of a disconnected node long before the hold time expires",
        || !learned_routes(&router).contains("10.99.7.0"),
    );
    wait_until("the node reports the BFD failure", || {
        session()["error"].to_string().contains("BFD")
    });
    assert_eq!([bfd("session_up"), bfd("session_down_events")], [0, 1]);
    assert_eq!(bgp("session_up"), 0);
    set_link("up").unwrap();
    wait_until("the session is re-established", pod_responds);

    let text = RESOURCES.replace("PASSWORD", "ferry");
    let text = text.replace("bfdProfile: quick", "enableGracefulRestart: true");
    scene.manifests.write_file("routed.yaml", &text).unwrap();
    // Disable BFD, which would otherwise make the router drop the routes when the agent stops.
    router.run_birdc("disable bfd1");
    let has_graceful_restart = || {
        let output = router.run_birdc("show protocols all node");
        output.contains("Restart time: 120")
    };
    wait_until("graceful restart is negotiated", || {
        has_graceful_restart() && pod_responds()
    });
    scene.agent.stop().unwrap();
    assert!(pod_responds(), "stopping the agent must not lose packets");
    scene.agent.restart().unwrap();
    wait_until("the restarted agent has a session", || {
        session()["established"] == true
    });
    assert!(
        pod_responds(),
        "re-establishing the session must not lose packets"
    );
}

/// The FRRouting configuration for peering with the node, as shown in `docs/bgp.md`.
const FRR_CONFIG: &str = "\
router bgp 65010
 bgp router-id 192.168.56.1
 no bgp ebgp-requires-policy
 neighbor 192.168.56.101 remote-as 4200000001
 neighbor 192.168.56.101 password ferry
 neighbor 192.168.56.101 bfd
 address-family ipv6 unicast
  neighbor 192.168.56.101 activate
";

/// The FRRouting configuration for BGP unnumbered, which identifies the peer only by an interface.
const FRR_UNNUMBERED_CONFIG: &str = "\
router bgp 65010
 bgp router-id 192.168.56.1
 no bgp ebgp-requires-policy
 neighbor eth0 interface remote-as external
 neighbor eth0 password ferry
 neighbor eth0 bfd
 address-family ipv6 unicast
  neighbor eth0 activate
";

#[test]
fn frrouting_learns_vip_routes_by_bgp() {
    assert_frrouting_learns_routes(FRR_CONFIG, "ferry");
}

#[test]
fn frrouting_with_ttl_security_learns_vip_routes_and_gets_multihop_bfd() {
    let gtsm = " neighbor 192.168.56.101 ttl-security hops 1\n address-family";
    assert_frrouting_learns_routes(&FRR_CONFIG.replace(" address-family", gtsm), "ferry");
}

#[test]
fn frrouting_learns_vip_routes_by_bgp_unnumbered() {
    assert_frrouting_learns_routes(FRR_UNNUMBERED_CONFIG, "ferry, interface: eth0");
}

/// Runs FRRouting with `config` on the client. Asserts that the Service is reachable, that BFD
/// comes up, and that the routes have their attributes.
fn assert_frrouting_learns_routes(config: &str, password: &str) {
    let lab = GroupBuilder::nodes(3)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    // Give the node a link-local address from which its MAC address cannot be guessed.
    let link_local = "address flush dev eth0 scope link\naddress add fe80::101/64 dev eth0 nodad";
    lab.netns(NODE).run_ip_batch(link_local).unwrap();
    // The daemons run as the user `frr`, which needs a writable directory.
    let run_dir = tempfile::tempdir().unwrap();
    let dir = run_dir.path().display();
    std::fs::write(run_dir.path().join("frr.conf"), config).unwrap();
    let client = lab.netns("client");
    client
        .run_shell(&format!("chown -R frr:frr {dir}"))
        .unwrap();
    let start = |name: &str, extra_args: &str| {
        let args = format!(
            "-f {dir}/frr.conf -z {dir}/zebra.sock --vty_socket {dir} -i {dir}/{name}.pid{extra_args}"
        );
        let args: Vec<&str> = args.split(' ').collect();
        let log = lab.dir().join(format!("{name}.log"));
        let program = format!("/usr/lib/frr/{name}");
        let daemon = client.spawn_process(&program, &args, &log).unwrap();
        // Start the daemons one at a time, as FRRouting's own script does: each registers with the
        // earlier ones.
        let socket = run_dir.path().join(format!("{name}.vty"));
        wait_until(&format!("{name} has started"), || socket.exists());
        daemon
    };
    // Older versions of bfdd have a control socket, which must not replace that of the host's bfdd.
    let usage = client.run("/usr/lib/frr/bfdd", &["--help"]).unwrap();
    let control = match usage.contains("--bfdctl") {
        true => format!(" --bfdctl {dir}/bfdd.sock"),
        false => String::new(),
    };
    let _daemons = [
        start("zebra", ""),
        start("bfdd", &control),
        start("bgpd", ""),
    ];
    let (scene, service) = start_with_bgp_service(lab, password);
    wait_until("the client reaches the VIP by the learned route", || {
        scene.client().get(&service.url("/")).is_ok()
    });
    wait_until("the BFD session is up", || {
        scene.status()["routers"][0]["bfd"]["up"] == true
    });
    let threads = format!(
        "cut -d' ' -f2,19 /proc/{}/task/*/stat || true",
        scene.status()["pid"]
    );
    let threads = scene.lab.netns(NODE).run_shell(&threads).unwrap();
    assert!(threads.contains("(bfd) -15"), "{threads}");
    if config == FRR_UNNUMBERED_CONFIG {
        // FRRouting has a neighbour entry for IPv4 routes over the link.
        let mac = scene.node().mac_address("eth0").unwrap();
        let mac = mac.map(|octet| format!("{octet:02x}")).join(":");
        wait_until("the router knows the node's MAC address", || {
            let entry = scene
                .lab
                .netns("client")
                .run_shell("ip neighbour show 169.254.0.1");
            entry.unwrap().contains(&mac)
        });
    }
    add_ipv6_service(&scene);
    for route in ["ipv4 unicast 10.99.7.0/32", "ipv6 unicast fd00:99::/128"] {
        let show = format!("vtysh --vty_socket {dir} -c 'show bgp {route}'");
        wait_until(&format!("{route} has its attributes"), || {
            let output = scene
                .lab
                .netns("client")
                .run_shell(&show)
                .unwrap_or_default();
            let attributes = ["65010:7", "65010:1:2", " 4200000001 4200000001\n"];
            attributes
                .iter()
                .all(|attribute| output.contains(attribute))
        });
    }
}

const GOBGP_CONFIG: &str = "\
[global.config]
as = 65010
router-id = \"192.168.56.1\"
[[neighbors]]
[neighbors.config]
neighbor-address = \"192.168.56.101\"
peer-as = 4200000001
auth-password = \"ferry\"
[neighbors.transport.config]
passive-mode = true
[[neighbors.afi-safis]]
[neighbors.afi-safis.config]
afi-safi-name = \"ipv4-unicast\"
[[neighbors.afi-safis]]
[neighbors.afi-safis.config]
afi-safi-name = \"ipv6-unicast\"
";

#[test]
fn gobgp_learns_the_vips_defined_in_a_configuration_file() {
    let lab = GroupBuilder::nodes(3)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let config = lab.dir().join("gobgp.toml");
    std::fs::write(&config, GOBGP_CONFIG).unwrap();
    let (client, log) = (lab.netns("client"), lab.dir().join("gobgp.log"));
    let args = [Path::new("-t"), Path::new("toml"), Path::new("-f"), &config];
    let _daemon = client.spawn_process("gobgpd", &args, &log).unwrap();
    let pod = lab.topology().pods[0].address;
    let pod_ipv6 = IpFamilies::Ipv6.primary_address(pod);
    let config = lab.dir().join("naru.yaml");
    let text = format!(
        "services: [{{frontend: '10.99.7.0:80', backends: ['{pod}:3000']}}, \
         {{frontend: '[fd00:99::]:81', backends: ['[{pod_ipv6}]:3000']}}, \
         {{frontend: '10.99.7.5:80', backends: ['{pod}:3000']}}]\n\
         bgp: {{asn: 4200000001, communities: ['65010:7'], \
         routers: [{{address: 192.168.56.1, asn: 65010, password: ferry}}, \
         {{address: 192.168.56.102, asn: 65010}}]}}\n"
    );
    std::fs::write(&config, text).unwrap();
    let args = ["--max-flows", "16384", "--config", config.to_str().unwrap()];
    // An anycast server has its address on the loopback interface.
    lab.netns(NODE)
        .run_ip_batch("address add 10.99.7.5/32 dev lo")
        .unwrap();
    // The addresses are in no subnet of the node, and it has no default route.
    let agent = lab
        .start_agent(NODE, AgentOptions::new(naru_binary()).args(args))
        .unwrap();
    for (family, route) in [
        ("ipv4", "10.99.7.0/32"),
        ("ipv4", "10.99.7.5/32"),
        ("ipv6", "fd00:99::/128"),
    ] {
        wait_until(&format!("GoBGP has learned {route}"), || {
            let routes = client.run("gobgp", &["global", "rib", "-a", family]);
            routes.is_ok_and(|rib| rib.contains(route) && rib.contains("65010:7"))
        });
    }
    let status = || agent.run_cli_json(&["status"]).unwrap();
    let finding = wait_for_finding(&agent, "bgp-session-down", "warning");
    assert_contains_all(string_field(&finding, "cause"), &["192.168.56.102:179"]);
    // This is only a warning, because clients still arrive through the first router.
    assert_eq!(status()["troubles"], serde_json::json!([]));
}

#[test]
fn a_vip_is_reported_while_the_router_does_not_accept_its_family() {
    let (scene, _) = start_with_bgp_service(
        GroupBuilder::nodes(3)
            .with_dual_stack()
            .with_pods("web", 1)
            .build_hosts(),
        "ferry",
    );
    let config = BIRD_CONFIG.replace("  ipv6 { import all; export none; };\n", "");
    let router = Bird::start(&scene.lab, &config);
    add_ipv6_service(&scene);
    wait_for_own_finding(
        &scene.agent,
        "family-not-advertised",
        "trouble",
        "fd00:99::",
    );
    wait_until("the IPv4 address has no trouble", || {
        !scene.status()["troubles"].to_string().contains("10.99.7.0")
    });
    drop(router);
    let router = Bird::start(&scene.lab, BIRD_CONFIG);
    wait_until("the route arrives, and the report ends", || {
        learned_routes(&router).contains("fd00:99::")
            && scene.agent.run_cli(&["status", "--check"]).is_ok()
    });
    wait_until_cleared(&scene.agent, "family-not-advertised");
}

#[test]
fn an_aggregate_is_reported_while_it_draws_clients_of_a_service_without_a_local_pod() {
    let (scene, _) = start_with_bgp_service(
        GroupBuilder::nodes(3)
            .with_dual_stack()
            .with_pods("web", 1)
            .build_hosts(),
        "ferry",
    );
    let elsewhere = IPV6_SERVICE
        .replace(
            "ipFamilies: [IPv6]",
            "externalTrafficPolicy: Local, loadBalancerIP: 10.99.7.9",
        )
        .replace("IPv6", "IPv4")
        .replace("POD", "10.244.2.9")
        .replace("nuc01", "nuc02");
    scene
        .manifests
        .write_file("elsewhere.yaml", &elsewhere)
        .unwrap();
    let aggregated = RESOURCES.replace("asPathPrepend: 1", "aggregationLength: 24");
    scene
        .manifests
        .write_file("routed.yaml", &aggregated)
        .unwrap();
    let finding = wait_for_own_finding(
        &scene.agent,
        "aggregate-draws-clients",
        "trouble",
        "10.99.7.9",
    );
    assert_contains_all(string_field(&finding, "cause"), &["10.99.7.0/24"]);
    let host_routes = "apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: host-routes, namespace: metallb-system}
";
    scene
        .manifests
        .write_file("host-routes.yaml", host_routes)
        .unwrap();
    wait_until_cleared(&scene.agent, "aggregate-draws-clients");
}

#[test]
fn a_route_outlasts_edits_of_its_peer_and_terminating_pods_and_is_missed_without_a_peer() {
    let (scene, service) = start_with_bgp_service(
        GroupBuilder::nodes(3)
            .with_dual_stack()
            .with_pods("web", 1)
            .build_hosts(),
        "ferry",
    );
    let router = Bird::start(&scene.lab, BIRD_CONFIG);
    let has_route = || learned_routes(&router).contains("10.99.7.0/32");
    wait_until("the router has the route", has_route);
    let edit_peer = |replacement: &str| {
        let text = RESOURCES
            .replace("PASSWORD", "ferry")
            .replace("name: router", "name: renamed")
            .replace("connectTime: 1s", replacement);
        scene.manifests.write_file("routed.yaml", &text).unwrap();
    };
    let read_session = || scene.status()["routers"][0].take();

    let count_sessions = || scene.agent.read_log().matches("is established").count();
    // The router can have the route before the agent's log is written.
    wait_until("the log has the session", || count_sessions() > 0);
    let before = count_sessions();
    edit_peer("connectTime: 1s");
    wait_until("the peer is renamed", || {
        read_session()["name"] == "renamed"
    });
    assert!(read_session()["established"] == true);
    assert_eq!(count_sessions(), before);

    // BIRD refuses connections for a second after a session has ended.
    edit_peer("connectTime: 100s");
    wait_until("a new session has the route", || {
        count_sessions() > before && has_route()
    });

    let local = service.with_spec_field("externalTrafficPolicy", "Local");
    scene.manifests.write_service(&local).unwrap();
    let terminating = Endpoint::from(&scene.pods()[0]).into_terminating();
    scene
        .manifests
        .write_endpoints(&local, [terminating])
        .unwrap();
    wait_until("the pod terminates", || {
        scene.cli_text("backends").contains("draining")
    });
    assert_eq!(read_session()["routes"], 1);

    edit_peer("nodeSelectors: [{matchLabels: {rack: none}}]");
    wait_for_own_finding(&scene.agent, "no-advertiser", "trouble", "10.99.7.0");
    edit_peer("connectTime: 1s");
    wait_until_cleared(&scene.agent, "no-advertiser");
}

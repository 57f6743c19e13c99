//! Addresses that a router learns by BGP, and nobody would find otherwise.

use std::path::Path;

use naru_lab::{AgentOptions, IpFamilies, Lab, Manifests, PodKind, ServiceSpec, Topology};
use naru_tests::Bird;

use crate::scene::{CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, naru, wait};

/// The client's own router, which puts what it learns into the client's routing table.
const BIRD: &str = "\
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

/// Where the agent serves metrics.
const METRICS: &str = "127.0.0.1:7948";

const SIX: &str = "\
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

/// What a router knows of the routes that it has learnt.
fn routes(router: &Bird<'_>) -> String {
    router.says("show route all protocol node")
}

fn write(manifests: &Manifests, password: &str) {
    let mut text = RESOURCES.replace("PASSWORD", password);
    if text.contains("interface") {
        text = text.replace("peerAddress: 192.168.56.1, ", "");
    }
    manifests.write("routed.yaml", &text).unwrap();
}

fn room() -> Lab {
    let mut topology = Topology::nuc_without_pods();
    topology.add_pods("web", PodKind::EchoDual, 3000, 1);
    Lab::build(topology.with_ip_families(IpFamilies::DualStack)).unwrap()
}

/// A service with an address that routers are told.
fn serve(lab: Lab, password: &str) -> (Scene, ServiceSpec) {
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    write(&manifests, password);
    let scene = Scene::start(lab, manifests, &["--metrics", METRICS]);
    let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000).from_pool();
    scene.expose(&service);
    (scene, service)
}

/// Another one, of IPv6.
fn serve_six(scene: &Scene) {
    let pod = IpFamilies::Ipv6.primary(scene.pods()[0].address);
    let six = SIX.replace("POD", &pod.to_string());
    scene.manifests.write("six.yaml", &six).unwrap();
}

#[test]
fn a_router_leads_clients_to_nodes_that_serve_and_to_no_others() {
    let lab = room();
    let (scene, service) = serve(lab, "wrong");
    let router = Bird::start(&scene.lab, BIRD);
    let session = || scene.status()["routers"][0].clone();
    wait("the wrong password is told", || {
        session()["error"]
            .as_str()
            .is_some_and(|it| it.contains("no answer"))
    });
    wait("it counts as trouble", || {
        scene.status()["troubles"][0]["kind"] == "session-down"
    });
    let text = RESOURCES.replace("bfdProfile: quick", "vrf: red");
    scene.manifests.write("routed.yaml", &text).unwrap();
    wait("a VRF that is not there is named", || {
        let said = scene.agent.cli(&["bgp"]).unwrap();
        said.contains("192.168.56.1:179 vrf red")
            && said.contains("this node has no VRF red; add it")
    });
    write(&scene.manifests, "ferry, interface: eth7");
    wait("an interface that is not there is named", || {
        let said = session()["error"].to_string();
        said.contains("cannot speak on eth7; correct spec.interface")
    });
    write(&scene.manifests, "ferry");
    wait("the session begins", || session()["established"] == true);
    let answers = || scene.client().get(&service.url("/")).is_ok();
    wait("the client finds the address by its router", answers);
    let learnt = routes(&router);
    for mark in ["10.99.7.0/32", "(65010,7)", "(65010, 1, 2)", "4200000001"] {
        assert!(learnt.contains(mark), "{mark}: {learnt}");
    }
    assert_eq!(session()["routes"], 1);
    assert_eq!(scene.json("bgp")[0]["routes"], 1);
    assert!(
        scene
            .agent
            .cli(&["owner", "10.99.7.0"])
            .unwrap()
            .contains("naru bgp")
    );
    assert_eq!(scene.status()["troubles"], serde_json::json!([]));
    serve_six(&scene);
    let node = IpFamilies::Ipv6.primary(NODE_ADDRESS);
    wait("the session of IPv4 tells routes of IPv6", || {
        let learnt = routes(&router);
        learnt.contains("fd00:99::/128") && learnt.contains(&format!("via {node}"))
    });
    scene.manifests.remove("six.yaml").unwrap();
    assert_eq!(session()["address"], format!("{CLIENT_ADDRESS}:179"));

    scene
        .manifests
        .endpoints(&service, [] as [naru_lab::Endpoint; 0])
        .unwrap();
    wait("without a pod there is no route", || {
        !routes(&router).contains("10.99.7.0")
    });
    scene.expose(&service);
    wait("with it there is", answers);

    scene.agent.stop().unwrap();
    assert!(
        !routes(&router).contains("10.99.7.0"),
        "{NODE} still has a route"
    );
    scene.agent.restart().unwrap();
    wait("the next agent tells it again", answers);

    wait("BFD has begun", || {
        router.says("show bfd sessions").contains("Up")
    });
    let metric = |name: &str| {
        let curl = format!("curl -sS http://{METRICS}/metrics");
        let page = scene.lab.node(NODE).sh(&curl).unwrap();
        let line = page
            .lines()
            .find_map(|it| it.strip_prefix(name)?.strip_prefix(' '));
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
    // One route, and the ends of both families.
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
    wait("this node counts it as up", || bfd("session_up") == 1);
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
    let port = scene.lab.port(NODE).unwrap();
    let cable = |state: &str| {
        scene
            .lab
            .node("lan")
            .ip(&format!("link set {port} {state}\n"))
    };
    cable("down").unwrap();
    wait(
        "a node that is cut off has no route long before the hold time ends",
        || !routes(&router).contains("10.99.7.0"),
    );
    wait("the node notices it, too", || {
        session()["error"].to_string().contains("BFD")
    });
    assert_eq!([bfd("session_up"), bfd("session_down_events")], [0, 1]);
    assert_eq!(bgp("session_up"), 0);
    cable("up").unwrap();
    wait("the session begins again", answers);

    let text = RESOURCES.replace("PASSWORD", "ferry");
    let text = text.replace("bfdProfile: quick", "enableGracefulRestart: true");
    scene.manifests.write("routed.yaml", &text).unwrap();
    // BFD would tell the router that the agent is away.
    router.says("disable bfd1");
    let keeps = || {
        let said = router.says("show protocols all node");
        said.contains("Restart time: 120")
    };
    wait("the router may keep routes", || keeps() && answers());
    scene.agent.stop().unwrap();
    assert!(answers(), "an agent that is away costs packets");
    scene.agent.restart().unwrap();
    wait("the next agent has a session", || {
        session()["established"] == true
    });
    assert!(answers(), "a session that begins again costs packets");
}

/// The same with FRRouting, as `docs/bgp.md` has it.
const FRR: &str = "\
router bgp 65010
 bgp router-id 192.168.56.1
 no bgp ebgp-requires-policy
 neighbor 192.168.56.101 remote-as 4200000001
 neighbor 192.168.56.101 password ferry
 neighbor 192.168.56.101 bfd
 address-family ipv6 unicast
  neighbor 192.168.56.101 activate
";

/// The same by an interface alone.
const UNNUMBERED: &str = "\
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
fn frrouting_learns_them_too() {
    frrouting(FRR, "ferry");
}

#[test]
fn frrouting_and_a_node_find_each_other_by_an_interface() {
    frrouting(UNNUMBERED, "ferry, interface: eth0");
}

/// A client finds a service by FRRouting, and BFD runs.
fn frrouting(config: &str, password: &str) {
    let lab = room();
    // The daemons have a user of their own, who needs a place.
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().display();
    std::fs::write(place.path().join("frr.conf"), config).unwrap();
    let client = lab.node("client");
    client.sh(&format!("chown -R frr:frr {dir}")).unwrap();
    let start = |name: &str, more: &str| {
        let args = format!(
            "-f {dir}/frr.conf -z {dir}/zebra.sock --vty_socket {dir} -i {dir}/{name}.pid{more}"
        );
        let args: Vec<&str> = args.split(' ').collect();
        let log = lab.dir().join(format!("{name}.log"));
        let program = format!("/usr/lib/frr/{name}");
        let daemon = client.start(&program, &args, &log).unwrap();
        // In order, as FRRouting's own script does: each registers with those before it.
        let socket = place.path().join(format!("{name}.vty"));
        wait(&format!("{name} has started"), || socket.exists());
        daemon
    };
    let control = format!(" --bfdctl {dir}/bfdd.sock");
    let _daemons = [
        start("zebra", ""),
        start("bfdd", &control),
        start("bgpd", ""),
    ];
    let (scene, service) = serve(lab, password);
    wait("the client finds the address by its router", || {
        scene.client().get(&service.url("/")).is_ok()
    });
    wait("both hear each other by BFD", || {
        scene.status()["routers"][0]["bfd"]["up"] == true
    });
    let threads = format!(
        "cut -d' ' -f2,19 /proc/{}/task/*/stat || true",
        scene.status()["pid"]
    );
    let threads = scene.lab.node(NODE).sh(&threads).unwrap();
    assert!(threads.contains("(bfd) -15"), "{threads}");
    serve_six(&scene);
    for route in ["ipv4 unicast 10.99.7.0/32", "ipv6 unicast fd00:99::/128"] {
        let show = format!("vtysh --vty_socket {dir} -c 'show bgp {route}'");
        wait(&format!("{route} has its attributes"), || {
            let said = scene.lab.node("client").sh(&show).unwrap_or_default();
            let attributes = ["65010:7", "65010:1:2", " 4200000001 4200000001\n"];
            attributes.iter().all(|it| said.contains(it))
        });
    }
}

const GOBGP: &str = "\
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
fn gobgp_learns_those_of_a_configuration_file() {
    let lab = room();
    let config = lab.dir().join("gobgp.toml");
    std::fs::write(&config, GOBGP).unwrap();
    let (client, log) = (lab.node("client"), lab.dir().join("gobgp.log"));
    let args = [Path::new("-t"), Path::new("toml"), Path::new("-f"), &config];
    let _daemon = client.start("gobgpd", &args, &log).unwrap();
    let pod = lab.topology().pods[0].address;
    let six = IpFamilies::Ipv6.primary(pod);
    let config = lab.dir().join("naru.yaml");
    let text = format!(
        "services: [{{frontend: '10.99.7.0:80', backends: ['{pod}:3000']}}, \
         {{frontend: '[fd00:99::]:81', backends: ['[{six}]:3000']}}]\n\
         bgp: {{asn: 4200000001, communities: ['65010:7'], \
         routers: [{{address: 192.168.56.1, asn: 65010, password: ferry}}, \
         {{address: 192.168.56.102, asn: 65010}}]}}\n"
    );
    std::fs::write(&config, text).unwrap();
    let args = ["--max-flows", "16384", "--config", config.to_str().unwrap()];
    let options = AgentOptions::new(naru()).args(args);
    let agent = lab.agent(NODE, options).unwrap();
    for (family, route) in [("ipv4", "10.99.7.0/32"), ("ipv6", "fd00:99::/128")] {
        wait(&format!("it has {route}"), || {
            let routes = client.run("gobgp", &["global", "rib", "-a", family]);
            routes.is_ok_and(|it| it.contains(route) && it.contains("65010:7"))
        });
    }
    let status = || agent.json(&["status"]).unwrap();
    wait("the second router is missed", || {
        status()["warnings"]
            .to_string()
            .contains("(192.168.56.102:179) is down")
    });
    // Clients still come by the first.
    assert_eq!(status()["troubles"], serde_json::json!([]));
}

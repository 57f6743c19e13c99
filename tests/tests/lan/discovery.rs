//! The agent finds its interfaces, follows them, and announces only where clients can be.

use std::{collections::BTreeMap, fs, net::Ipv4Addr, os::unix::fs::MetadataExt};

use naru_lab::{Lab, Manifests, NetNs, ServiceSpec, TUNNEL, Topology, UPLINK};
use serde_json::json;

use crate::{
    agent_restart::Busy,
    capture::Capture,
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, TUNNEL_ADDRESS, URL, VIP, assert_everyone,
        assert_says, rows, text, wait,
    },
};

impl Scene {
    /// Starts the agent with exactly these arguments: the lab adds no `--interface`.
    pub fn discovering(lab: Lab, manifests: Manifests, args: &[&str]) -> Self {
        let options = scene::options(&manifests).discovering().args(args);
        Self {
            agent: lab.agent(NODE, options).unwrap(),
            manifests,
            lab,
        }
    }

    /// Returns the names of the attached interfaces, sorted.
    pub fn attached(&self) -> Vec<String> {
        self.interfaces_in("attachments")
    }

    fn interfaces_in(&self, list: &str) -> Vec<String> {
        let status = self.status();
        let rows = rows(&status[list]).iter();
        rows.map(|row| text(row, "interface").to_owned()).collect()
    }

    /// Waits until the virtual IP is announced on exactly these interfaces.
    fn wait_announced_on(&self, interfaces: &[&str]) {
        wait(&format!("announced on {interfaces:?}"), || {
            self.interfaces_in("announced") == interfaces
        });
    }

    /// Waits until no backend is excluded, then expects an answer from every pod.
    pub fn assert_all_pods_serve(&self) {
        wait("all backends are ready and announced", || {
            let backends = self.json("backends");
            let mut backends = rows(&backends).iter();
            backends.all(|row| row["condition"] == "ready") && !self.announced().is_empty()
        });
        // The self-test takes turns of the round robin, too.
        assert_everyone(self.answers(4 * self.pods().len()).keys(), self.pods());
    }

    /// Returns the inode of each link pinned for a tunnel. Attaching again would create new ones.
    fn tunnel_pins(&self) -> BTreeMap<String, u64> {
        let attachments = self.status()["attachments"].take();
        let suffix = format!(
            "@{}",
            scene::row(&attachments, "interface", TUNNEL)["ifindex"]
        );
        let pins = fs::read_dir(self.agent.pin_dir().join("links")).unwrap();
        pins.map(Result::unwrap)
            .map(|pin| {
                (
                    pin.file_name().into_string().unwrap(),
                    pin.metadata().unwrap().ino(),
                )
            })
            .filter(|(name, _)| name.ends_with(&suffix))
            .collect()
    }

    /// Returns the client address that a pod on another node sees.
    fn source_at_remote_pod(&self) -> Ipv4Addr {
        let mut answers = (0..20).map(|_| probe::seen_as(&mut self.connect()));
        let (_, seen) = answers.find(|(pod, _)| self.pod(pod).node != NODE).unwrap();
        seen.ip().to_string().parse().unwrap()
    }
}

pub fn add_default_route(node: &NetNs) {
    let route = format!("route add default via {CLIENT_ADDRESS}");
    node.ip(&route).unwrap();
}

/// Connects `eth1` of the agent's node to another machine, as 172.16.0.1 and 172.16.0.2.
pub fn add_second_card(lab: &Lab, machine: &str) {
    let (node, other) = (lab.node(NODE), lab.node(machine));
    let peer = other.name();
    node.ip(&format!(
        "link add eth1 type veth peer name eth1 netns {peer}"
    ))
    .unwrap();
    for (end, last) in [(node, 1), (other, 2)] {
        end.ip(&format!(
            "address add 172.16.0.{last}/24 dev eth1\nlink set eth1 up"
        ))
        .unwrap();
    }
}

fn delete_tunnel(lab: &Lab) {
    lab.node(NODE).ip(&format!("link delete {TUNNEL}")).unwrap();
}

/// Creates the node's tunnel as flanneld does. With a `source`, it has no address, and its routes have
/// that one.
fn create_tunnel(lab: &Lab, source: Option<Ipv4Addr>) {
    let mac = |node: u8| format!("0a:58:0a:f4:{node:02x}:00");
    let mut script = format!(
        "ip link add {TUNNEL} mtu 1450 address {} up type vxlan id 1 local {NODE_ADDRESS} \
         dev {UPLINK} dstport 8472 nolearning\n",
        mac(1)
    );
    if source.is_none() {
        script += &format!("ip address add {TUNNEL_ADDRESS}/32 dev {TUNNEL}\n");
    }
    let source = source.map_or_else(String::new, |source| format!("src {source}"));
    for node in [2, 3] {
        let (mac, gateway) = (mac(node), format!("10.244.{node}.0"));
        script += &format!(
            "ip neighbour add {gateway} lladdr {mac} dev {TUNNEL}\n\
             bridge fdb add {mac} dev {TUNNEL} dst 192.168.56.10{node}\n\
             ip route add {gateway}/24 via {gateway} dev {TUNNEL} onlink {source}\n"
        );
    }
    lab.node(NODE).sh(&script).unwrap();
}

#[test]
fn a_pod_tunnel_is_attached_when_it_appears_and_stays_attached_across_a_restart() {
    let (lab, manifests) = scene::set_up(Topology::nuc().with_vxlan());
    // Until the tunnel exists, the default route claims to lead to the pods.
    delete_tunnel(&lab);
    add_default_route(lab.node(NODE));
    let scene = Scene::discovering(lab, manifests, &["--attach", "native"]);
    assert_eq!(scene.attached(), [UPLINK]);

    create_tunnel(&scene.lab, None);
    let in_tunnel = Capture::on(scene.node(), TUNNEL);
    // The agent answers nothing while the verifier checks its program for generic XDP.
    wait("the agent has loaded the program", || {
        let shown = scene.node().sh(&format!("ip link show {TUNNEL}"));
        shown.unwrap().contains("xdpgeneric")
    });
    wait("the tunnel is attached", || {
        scene.attached() == [UPLINK, TUNNEL]
    });
    scene.assert_all_pods_serve();
    assert_eq!(scene.source_at_remote_pod(), TUNNEL_ADDRESS);
    assert_eq!(scene.status()["attachments"][0]["native"], true);
    assert_eq!(scene.status()["warnings"], json!([]));

    let pins = scene.tunnel_pins();
    assert_eq!(pins.len(), 3, "{pins:?}");
    scene.set_endpoints(&scene.by(true));
    scene.agent.restart().unwrap();
    assert_eq!(scene.tunnel_pins(), pins, "no backend is behind it now");
    scene.set_endpoints(scene.pods());
    let busy = Busy::start(&scene);
    scene.agent.restart().unwrap();
    busy.end();
    assert_eq!(scene.tunnel_pins(), pins);
    scene.wait_announced_on(&[UPLINK]);
    let arp = in_tunnel.arp();
    assert!(arp.is_empty(), "{arp:?}");
    drop(in_tunnel);

    // The new tunnel has another index, and no address of its own.
    let bridge = Ipv4Addr::new(10, 244, 1, 1);
    delete_tunnel(&scene.lab);
    wait("the tunnel is gone", || scene.attached() == [UPLINK]);
    create_tunnel(&scene.lab, Some(bridge));
    wait("it is attached again", || {
        scene.attached() == [UPLINK, TUNNEL]
    });
    scene.assert_all_pods_serve();
    assert_eq!(scene.source_at_remote_pod(), bridge);
}

#[test]
fn a_named_tunnel_is_waited_for_and_its_backends_get_no_connections_until_it_is_attached() {
    let (lab, manifests) = scene::set_up(Topology::nuc().with_vxlan());
    delete_tunnel(&lab);
    let scene = Scene::start(
        lab,
        manifests,
        &["--interface", UPLINK, "--interface", TUNNEL],
    );
    let waiting = "interface flannel.1 does not exist; waiting for it";
    assert_says(&scene.says("status"), &[waiting, "has no route there"]);
    scene.wait_announced_on(&[UPLINK]);
    assert_everyone(scene.answers(10).keys(), &scene.by(true));

    create_tunnel(&scene.lab, None);
    scene.assert_all_pods_serve();
    assert_eq!(scene.status()["missing_interfaces"], json!([]));
    assert_eq!(scene.interfaces_in("announced"), [UPLINK]);
}

#[test]
fn a_node_without_a_default_route_waits_and_then_finds_a_second_card_but_no_pod_bridge() {
    let lab = Lab::build(scene::class_room(2)).unwrap();
    let (here, there) = (&lab.topology().pods[0], &lab.topology().pods[1]);
    let (here, there) = (here.clone(), there.clone());
    add_second_card(&lab, &there.node);
    let route = "route replace 10.244.2.0/24 via 172.16.0.2";
    lab.node(NODE).ip(route).unwrap();
    // The address is in no subnet of the node, and the source does not say where the backends are.
    let service = ServiceSpec::new("nest-server", Ipv4Addr::new(172, 30, 0, 1), 80, 3000);
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    let endpoints = service.endpoints_yaml(&[(&here).into(), (&there).into()]);
    let endpoints = endpoints.lines().filter(|line| !line.contains("nodeName"));
    let endpoints: Vec<&str> = endpoints.collect();
    manifests.write("pods.yaml", &endpoints.join("\n")).unwrap();
    manifests.service(&service).unwrap();
    let route = format!("route add {} dev {UPLINK}", service.address);
    lab.node("client").ip(&route).unwrap();

    let scene = Scene::discovering(lab, manifests, &[]);
    assert_says(&scene.says("status"), &["waiting", "no default route"]);
    assert!(scene.announced().is_empty());

    add_default_route(scene.node());
    scene.wait_announced_on(&[UPLINK]);
    assert_eq!(scene.attached(), [UPLINK, "eth1"]);
    let answers = scene::answers(&scene.lab, &service.url("/"), 8);
    assert_everyone(answers.keys(), scene.pods());
    assert_eq!(scene.status()["warnings"], json!([]));

    // The card of the backends is no substitute for the card of the clients.
    scene.lab.cut(NODE).unwrap();
    wait("the node gives up the address", || {
        scene.announced().is_empty()
    });
}

#[test]
fn the_card_in_the_subnet_of_a_virtual_ip_is_used_beside_that_of_the_default_route() {
    // As under Vagrant: the default route leads to a NAT, and the clients are on another card.
    let (lab, manifests) = scene::set_up(Topology::nuc().with_vxlan());
    add_second_card(&lab, "nuc02");
    lab.node(NODE)
        .ip("route add default via 172.16.0.2")
        .unwrap();
    let scene = Scene::discovering(lab, manifests, &[]);
    assert_eq!(scene.attached(), [UPLINK, "eth1", TUNNEL]);
    scene.wait_announced_on(&[UPLINK, "eth1"]);
    scene.assert_all_pods_serve();
}

#[test]
fn a_named_vxlan_interface_with_clients_is_announced_on() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    let ends = [(NODE, CLIENT_ADDRESS, 1), ("client", NODE_ADDRESS, 2)];
    for (machine, remote, last) in ends {
        let lines = format!(
            "link add clients up type vxlan id 7 remote {remote} dstport 4789\n\
             address add 172.17.0.{last}/24 dev clients"
        );
        lab.node(machine).ip(&lines).unwrap();
    }
    let route = format!("route add {VIP} dev clients");
    lab.node("client").ip(&route).unwrap();
    let args = [
        "--interface",
        UPLINK,
        "--interface",
        "clients",
        "--attach",
        "native",
    ];
    let scene = Scene::start(lab, manifests, &args);
    scene.wait_announced_on(&[UPLINK, "clients"]);
    let (_, seen) = probe::seen_as(&mut scene.connect());
    assert_eq!(seen.ip(), Ipv4Addr::new(172, 17, 0, 2));
}

#[test]
fn addresses_on_kube_ipvs0_are_announced_and_are_not_the_node_s_own() {
    let (lab, manifests) = scene::set_up(Topology::nuc());
    for service in scene::services() {
        manifests.service(&service.on_node(30_080)).unwrap();
    }
    let node = lab.node(NODE);
    // kube-proxy's strictARP. A bridge stands in for its dummy interface, which not every kernel has.
    let strict = [
        ("ipv4/conf/all/arp_ignore", "1"),
        ("ipv4/conf/all/arp_announce", "2"),
    ];
    node.sysctl(&strict).unwrap();
    let lines = format!(
        "link add kube-ipvs0 type bridge\n\
         address add 10.96.0.1/32 dev kube-ipvs0\n\
         address add {VIP}/32 dev kube-ipvs0"
    );
    node.ip(&lines).unwrap();
    let scene = Scene::discovering(lab, manifests, &[]);

    scene.wait_announced_on(&[UPLINK]);
    assert_eq!(scene.attached(), [UPLINK]);
    assert_everyone(scene::answers(&scene.lab, URL, 20).keys(), scene.pods());
    assert_eq!(scene.source_at_remote_pod(), NODE_ADDRESS);
    let frontends = scene.json("services").to_string();
    assert!(
        frontends.contains(&format!("{NODE_ADDRESS}:30080")),
        "{frontends}"
    );
    for address in ["10.96.0.1".to_owned(), VIP.to_string()] {
        assert!(
            !frontends.contains(&format!("{address}:30080")),
            "{frontends}"
        );
    }
    assert_eq!(scene.status()["warnings"], json!([]));

    let lax = [("ipv4/conf/all/arp_ignore", "0")];
    scene.node().sysctl(&lax).unwrap();
    wait("the status asks for strictARP", || {
        scene.says("status").contains("strictARP")
    });
}

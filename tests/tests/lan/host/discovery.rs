//! The agent discovers its interfaces, tracks their changes, and announces VIPs only on those that
//! can have clients.

use std::{collections::BTreeMap, fs, net::Ipv4Addr, os::unix::fs::MetadataExt, time::Duration};

use naru_lab::{
    AgentOptions, IpFamilies, Lab, Manifests, NetNs, PodKind, ServiceSpec, TUNNEL, Topology, UPLINK,
};
use serde_json::json;

use crate::{
    operation::agent_restart::BackgroundTraffic,
    support::{
        capture::Capture,
        finding_queries::{
            extract_remedy, wait_for_finding, wait_for_own_finding, wait_until_cleared,
        },
        probe,
        scene::{
            self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, TUNNEL_ADDRESS, URL, VIP,
            assert_contains_all, assert_same_pods, json_rows, string_field, wait_until,
        },
    },
};

impl Scene {
    /// Returns the names of the attached interfaces, sorted.
    pub fn attached_interfaces(&self) -> Vec<String> {
        self.interfaces_in_status_list("attachments")
    }

    fn interfaces_in_status_list(&self, list: &str) -> Vec<String> {
        let status = self.status();
        let rows = json_rows(&status[list]).iter();
        rows.map(|row| string_field(row, "interface").to_owned())
            .collect()
    }

    /// Waits until the VIP is announced on exactly these interfaces.
    fn wait_announced_on(&self, interfaces: &[&str]) {
        wait_until(&format!("announced on {interfaces:?}"), || {
            self.interfaces_in_status_list("announced") == interfaces
        });
    }

    /// Waits until all backends are ready and the VIP is announced, then asserts that every pod
    /// responds.
    pub fn assert_all_pods_serve(&self) {
        wait_until("all backends are ready and announced", || {
            let backends = self.cli_json("backends");
            let mut backends = json_rows(&backends).iter();
            backends.all(|row| row["condition"] == "ready") && !self.announced_vips().is_empty()
        });
        assert_same_pods(
            self.count_responses(4 * self.pods().len()).keys(),
            self.pods(),
        );
    }

    /// Returns the inode of each BPF link pinned for the tunnel device. Reattaching would change
    /// the inodes.
    fn tunnel_link_inodes(&self) -> BTreeMap<String, u64> {
        let attachments = self.status()["attachments"].take();
        let suffix = format!(
            "@{}",
            scene::find_row(&attachments, "interface", TUNNEL)["ifindex"]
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

    /// Returns the source address that a pod on another node sees for the client's connection.
    fn source_at_remote_pod(&self) -> Ipv4Addr {
        let mut answers = (0..20).map(|_| probe::query_pod_and_source(&mut self.connect()));
        let (_, source) = answers.find(|(pod, _)| self.pod(pod).node != NODE).unwrap();
        source.ip().to_string().parse().unwrap()
    }
}

pub fn add_default_route(node: &NetNs) {
    let route = format!("route add default via {CLIENT_ADDRESS}");
    node.run_ip_batch(&route).unwrap();
}

/// Connects `eth1` of the agent's node to another machine, as 172.16.0.1 and 172.16.0.2.
pub fn add_second_nic(lab: &Lab, machine: &str) {
    let (node, other) = (lab.netns(NODE), lab.netns(machine));
    let peer = other.name();
    node.run_ip_batch(&format!(
        "link add eth1 type veth peer name eth1 netns {peer}"
    ))
    .unwrap();
    for (end, last_octet) in [(node, 1), (other, 2)] {
        end.run_ip_batch(&format!(
            "address add 172.16.0.{last_octet}/24 dev eth1\nlink set eth1 up"
        ))
        .unwrap();
    }
}

fn delete_tunnel(lab: &Lab) {
    lab.netns(NODE)
        .run_ip_batch(&format!("link delete {TUNNEL}"))
        .unwrap();
}

/// Creates the node's VXLAN device as flanneld does. If `source` is given, the device gets no
/// address and its routes use `source` as their preferred source.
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
    lab.netns(NODE).run_shell(&script).unwrap();
}

#[test]
fn agent_attaches_to_the_cni_vxlan_device_when_it_appears_and_stays_attached_across_a_restart() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods().with_vxlan());
    // Until the tunnel exists, the pod networks match the default route.
    delete_tunnel(&lab);
    add_default_route(lab.netns(NODE));
    let scene = Scene::start_agent(lab, manifests, &["--attach", "native"]);
    assert_eq!(scene.attached_interfaces(), [UPLINK]);

    create_tunnel(&scene.lab, None);
    let in_tunnel = Capture::start_on_device(scene.node(), TUNNEL);
    wait_until("the tunnel is attached", || {
        scene.attached_interfaces() == [UPLINK, TUNNEL]
    });
    scene.assert_all_pods_serve();
    assert_eq!(scene.source_at_remote_pod(), TUNNEL_ADDRESS);
    assert_eq!(scene.status()["attachments"][0]["native"], true);
    assert_eq!(scene.status()["warnings"], json!([]));

    let pins = scene.tunnel_link_inodes();
    assert_eq!(pins.len(), 2, "{pins:?}");
    scene.set_endpoints(&scene.pods_by_locality(true));
    scene.agent.restart().unwrap();
    assert_eq!(
        scene.tunnel_link_inodes(),
        pins,
        "the tunnel must stay attached without backends behind it"
    );
    scene.set_endpoints(scene.pods());
    let traffic = BackgroundTraffic::start(&scene);
    scene.agent.restart().unwrap();
    traffic.stop_and_assert_no_loss();
    assert_eq!(scene.tunnel_link_inodes(), pins);
    scene.wait_announced_on(&[UPLINK]);
    let arp = in_tunnel.arp_frames();
    assert!(arp.is_empty(), "{arp:?}");
    drop(in_tunnel);

    // The recreated tunnel has a new ifindex and no address of its own.
    let bridge = Ipv4Addr::new(10, 244, 1, 1);
    delete_tunnel(&scene.lab);
    wait_until("the tunnel is gone", || {
        scene.attached_interfaces() == [UPLINK]
    });
    create_tunnel(&scene.lab, Some(bridge));
    wait_until("the tunnel is attached again", || {
        scene.attached_interfaces() == [UPLINK, TUNNEL]
    });
    scene.assert_all_pods_serve();
    assert_eq!(scene.source_at_remote_pod(), bridge);
}

#[test]
fn backends_behind_a_configured_but_missing_tunnel_get_no_connections_until_it_appears() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods().with_vxlan());
    delete_tunnel(&lab);
    let scene = Scene::start_agent(
        lab,
        manifests,
        &["--interface", UPLINK, "--interface", TUNNEL],
    );
    assert_eq!(
        wait_for_finding(&scene.agent, "interface-missing", "warning")["subject"],
        TUNNEL
    );
    wait_for_finding(&scene.agent, "backend-unreachable", "warning");
    scene.wait_announced_on(&[UPLINK]);
    assert_same_pods(
        scene.count_responses(10).keys(),
        &scene.pods_by_locality(true),
    );

    create_tunnel(&scene.lab, None);
    scene.assert_all_pods_serve();
    wait_until_cleared(&scene.agent, "interface-missing");
    wait_until_cleared(&scene.agent, "backend-unreachable");
    assert_eq!(scene.status()["missing_interfaces"], json!([]));
    assert_eq!(scene.interfaces_in_status_list("announced"), [UPLINK]);
}

#[test]
fn interface_discovery_waits_for_a_default_route_then_attaches_both_nics_but_not_the_pod_bridge() {
    let lab = Lab::build(scene::topology_with_pods(2)).unwrap();
    let (local_pod, remote_pod) = (&lab.topology().pods[0], &lab.topology().pods[1]);
    let (local_pod, remote_pod) = (local_pod.clone(), remote_pod.clone());
    add_second_nic(&lab, &remote_pod.node);
    let route = "route replace 10.244.2.0/24 via 172.16.0.2";
    lab.netns(NODE).run_ip_batch(route).unwrap();
    // The VIP is in none of the node's subnets, and the endpoints have no `nodeName`.
    let service = ServiceSpec::new("nest-server", Ipv4Addr::new(172, 30, 0, 1), 80, 3000);
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    let endpoints = service.endpoints_yaml(&[(&local_pod).into(), (&remote_pod).into()]);
    let endpoints = endpoints.lines().filter(|line| !line.contains("nodeName"));
    let endpoints: Vec<&str> = endpoints.collect();
    manifests
        .write_file("pods.yaml", &endpoints.join("\n"))
        .unwrap();
    manifests.write_service(&service).unwrap();
    let route = format!("route add {} dev {UPLINK}", service.address);
    lab.netns("client").run_ip_batch(&route).unwrap();

    let scene = Scene::start_agent(lab, manifests, &[]);
    let finding = wait_for_own_finding(&scene.agent, "no-uplink", "warning", NODE);
    assert_contains_all(string_field(&finding, "cause"), &["no default route"]);
    assert!(scene.announced_vips().is_empty());

    add_default_route(scene.node());
    wait_until_cleared(&scene.agent, "no-uplink");
    scene.wait_announced_on(&[UPLINK]);
    assert_eq!(scene.attached_interfaces(), [UPLINK, "eth1"]);
    let answers = scene::count_responses(&scene.lab, &service.url("/"), 8);
    assert_same_pods(answers.keys(), scene.pods());
    assert_eq!(scene.status()["warnings"], json!([]));

    // The NIC towards the backends cannot stand in for the NIC towards the clients.
    scene.lab.unplug_cable(NODE).unwrap();
    wait_until("the node releases the VIP", || {
        scene.announced_vips().is_empty()
    });
}

#[test]
fn interface_discovery_uses_both_the_nic_in_the_vips_subnet_and_the_nic_of_the_default_route() {
    // As under Vagrant: the default route leads to a NAT, and the clients are on another NIC.
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods().with_vxlan());
    add_second_nic(&lab, "nuc02");
    lab.netns(NODE)
        .run_ip_batch("route add default via 172.16.0.2")
        .unwrap();
    let scene = Scene::start_agent(lab, manifests, &[]);
    assert_eq!(scene.attached_interfaces(), [UPLINK, "eth1", TUNNEL]);
    scene.wait_announced_on(&[UPLINK, "eth1"]);
    scene.assert_all_pods_serve();
}

#[test]
fn the_vip_is_announced_on_an_explicitly_configured_vxlan_interface() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let ends = [(NODE, CLIENT_ADDRESS, 1), ("client", NODE_ADDRESS, 2)];
    for (machine, remote, last_octet) in ends {
        let lines = format!(
            "link add clients up type vxlan id 7 remote {remote} dstport 4789\n\
             address add 172.17.0.{last_octet}/24 dev clients"
        );
        lab.netns(machine).run_ip_batch(&lines).unwrap();
    }
    let route = format!("route add {VIP} dev clients");
    lab.netns("client").run_ip_batch(&route).unwrap();
    let args = [
        "--interface",
        UPLINK,
        "--interface",
        "clients",
        "--attach",
        "native",
    ];
    let scene = Scene::start_agent(lab, manifests, &args);
    scene.wait_announced_on(&[UPLINK, "clients"]);
    let (_, source) = probe::query_pod_and_source(&mut scene.connect());
    assert_eq!(source.ip(), Ipv4Addr::new(172, 17, 0, 2));
}

#[test]
fn a_vip_bound_to_kube_ipvs0_is_announced_and_not_treated_as_a_node_address() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    for service in scene::services() {
        manifests
            .write_service(&service.with_node_port(30_080))
            .unwrap();
    }
    let node = lab.netns(NODE);
    // Apply kube-proxy's strictARP settings. A bridge stands in for its dummy interface, because
    // not every kernel has the dummy driver.
    let strict = [
        ("ipv4/conf/all/arp_ignore", "1"),
        ("ipv4/conf/all/arp_announce", "2"),
    ];
    node.set_sysctls(&strict).unwrap();
    let lines = format!(
        "link add kube-ipvs0 type bridge\n\
         address add 10.96.0.1/32 dev kube-ipvs0\n\
         address add {VIP}/32 dev kube-ipvs0"
    );
    node.run_ip_batch(&lines).unwrap();
    let scene = Scene::start_agent(lab, manifests, &[]);

    scene.wait_announced_on(&[UPLINK]);
    assert_eq!(scene.attached_interfaces(), [UPLINK]);
    assert_same_pods(
        scene::count_responses(&scene.lab, URL, 20).keys(),
        scene.pods(),
    );
    assert_eq!(scene.source_at_remote_pod(), NODE_ADDRESS);
    let frontends = scene.cli_json("services").to_string();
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
    scene.node().set_sysctls(&lax).unwrap();
    let finding = wait_for_own_finding(&scene.agent, "ipvs-answers-arp", "warning", "kube-ipvs0");
    let command = extract_remedy(&finding, "or set ");
    scene.node().run_shell(&command.join(" ")).unwrap();
    wait_until_cleared(&scene.agent, "ipvs-answers-arp");
    scene.wait_until_no_warnings();
}

#[test]
fn interface_discovery_attaches_the_nics_of_an_ipv6_default_route_and_an_ipv6_backend() {
    let mut topology = Topology::three_nodes_no_pods();
    topology.add_pods("web", PodKind::EchoDualStack, 3000, 2);
    let lab = Lab::build(topology.with_ip_families(IpFamilies::DualStack)).unwrap();
    let remote_pod = &lab.topology().pods[1];
    let backend = IpFamilies::Ipv6.primary_address(remote_pod.address);
    let router = IpFamilies::Ipv6.primary_address(CLIENT_ADDRESS);
    add_second_nic(&lab, &remote_pod.node);
    lab.netns(&remote_pod.node)
        .run_ip_batch("address add fd16::2/64 dev eth1 nodad")
        .unwrap();
    lab.netns(NODE)
        .run_ip_batch(&format!(
            "address add fd16::1/64 dev eth1 nodad\n\
             route add {backend} via fd16::2\n\
             route add default via {router}"
        ))
        .unwrap();
    // The VIP is in none of the node's subnets, and there is no IPv4 default route.
    let route = format!("route add fd30::1 dev {UPLINK}");
    lab.netns("client").run_ip_batch(&route).unwrap();
    let options = AgentOptions::new(scene::naru_binary()).args([
        "--vip",
        "[fd30::1]:80",
        "--backend",
        &format!("[{backend}]:3000"),
    ]);
    let _agent = lab.start_agent(NODE, options).unwrap();

    wait_until("the remote pod responds through the VIP", || {
        let client = lab.client().with_timeout(Duration::from_millis(500));
        let response = client.get("http://[fd30::1]/");
        response.is_ok_and(|response| response.pod == remote_pod.name)
    });
}

//! Each remedy that `naru status` prints works when it is followed literally.

use std::{collections::BTreeSet, net::Ipv4Addr};

use naru_lab::{ServiceSpec, TUNNEL, Topology, UPLINK};
use serde_json::json;

use crate::{
    host::discovery::{add_default_route, add_second_nic},
    ownership::agreement::write_gossip_key,
    support::{
        finding_queries::{
            extract_quoted_remedy, extract_remedy, wait_for_finding, wait_for_own_finding,
            wait_until_cleared,
        },
        probe,
        scene::{self, NODE, Scene, VIP, json_rows, wait_until},
    },
};

impl Scene {
    /// Waits for the warning with this id, and returns the words of its remedy after `verb`.
    #[track_caller]
    fn wait_for_remedy(&self, id: &str, verb: &str) -> Vec<String> {
        extract_remedy(&wait_for_finding(&self.agent, id, "warning"), verb)
    }

    fn restart_with_remedy(&mut self, args: &[String]) {
        let options = scene::agent_options(&self.manifests).args(args);
        self.agent.restart_with(options).unwrap();
    }

    pub fn wait_until_no_warnings(&self) {
        wait_until("no warning is left", || {
            self.status()["warnings"] == json!([])
        });
    }
}

fn split_args(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn adding_the_interface_flag_that_a_warning_suggests_keeps_the_auto_discovered_interfaces() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    add_default_route(lab.netns(NODE));
    add_second_nic(&lab, "client");
    let node = lab.netns(NODE);
    // A veth with a larger subnet would be discovered as a side interface.
    node.run_ip_batch("address flush dev eth1\naddress add 172.16.0.1/30 dev eth1")
        .unwrap();
    // The pod's replies to the LAN leave through the second NIC.
    node.run_ip_batch("route add default via 172.16.0.2 table 9\nrule add from 10.244.1.2 to 192.168.56.0/24 lookup 9")
        .unwrap();
    let loose = [("ipv4/conf/all/rp_filter", "2")];
    lab.netns("client").set_sysctls(&loose).unwrap();
    let mut scene = Scene::start_agent(lab, manifests, &[]);

    let args = scene.wait_for_remedy("replies-bypass-naru", "add ");
    scene.restart_with_remedy(&args);
    assert_eq!(scene.attached_interfaces(), [UPLINK, "eth1"]);
    scene.assert_all_pods_serve();
    scene.wait_until_no_warnings();
}

#[test]
fn applying_the_fixes_that_warnings_suggest_for_wrong_flags_and_sysctls_clears_the_warnings() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods().with_vxlan());
    let mut args = split_args("--interface eth0");
    let wrong = split_args("--node-name wrong --snat-address 172.31.0.9");
    let all = [&args[..], &wrong].concat();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let mut scene = Scene::start_agent(lab, manifests, &all);

    args.extend(scene.wait_for_remedy("backend-unreachable", "add "));
    args.extend(scene.wait_for_remedy("wrong-node-name", "start the agent with "));
    let subnet = scene.wait_for_remedy("snat-address-unusable", "such a network (");
    assert_eq!(subnet, ["192.168.56.0/24)"]);
    args.extend(split_args("--snat-address 192.168.56.60"));
    // From now on the client answers ARP for the address, like a router with proxy ARP.
    let client = scene.lab.netns("client").clone();
    scene.agent.detach().unwrap();
    client
        .run_ip_batch(&format!("address add {VIP}/32 dev lo"))
        .unwrap();
    let off = [("ipv4/conf/flannel.1/forwarding", "0")];
    scene.node().set_sysctls(&off).unwrap();
    scene.restart_with_remedy(&args);
    assert_eq!(scene.attached_interfaces(), [UPLINK, TUNNEL]);
    for id in [
        "backend-unreachable",
        "wrong-node-name",
        "snat-address-unusable",
    ] {
        wait_until_cleared(&scene.agent, id);
    }

    let finding = wait_for_own_finding(&scene.agent, "forwarding-off", "warning", TUNNEL);
    let command = extract_remedy(&finding, "set ");
    scene.node().run_shell(&command.join(" ")).unwrap();
    let finding = wait_for_own_finding(&scene.agent, "address-in-use", "trouble", VIP);
    args.extend(extract_remedy(&finding, "start the agent with "));
    scene.restart_with_remedy(&args);
    wait_until("the address is announced", || {
        scene.announced_vips().contains(&VIP.to_string())
    });
    client
        .run_ip_batch(&format!("address delete {VIP}/32 dev lo"))
        .unwrap();
    scene.assert_all_pods_serve();

    let pod = scene.first_pod(true);
    scene.cli_text(&format!("drain {}", pod.address));
    let others = scene.pods().iter().filter(|other| other.name != pod.name);
    scene.set_endpoints(others);
    let finding = wait_for_finding(&scene.agent, "drained-backend-missing", "warning");
    scene.cli_text(
        extract_quoted_remedy(&finding)
            .strip_prefix("naru ")
            .unwrap(),
    );
    wait_until_cleared(&scene.agent, "drained-backend-missing");
    scene.wait_until_no_warnings();
}

#[test]
fn applying_the_fixes_that_warnings_suggest_makes_a_misconfigured_node_announce_its_vip() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    for service in scene::services() {
        manifests.remove_service(&service.name).unwrap();
    }
    // There are two cards and no default route, the VIP is in none of the node's subnets, and a label
    // excludes the node from load balancing.
    let second_card = format!(
        "link add eth1 up type veth peer name eth1 netns {}\naddress add 10.9.0.1/24 dev eth1",
        lab.netns("nuc02").name()
    );
    lab.netns(NODE).run_ip_batch(&second_card).unwrap();
    lab.netns("nuc02").run_ip_batch("link set eth1 up").unwrap();
    let service = ServiceSpec::new("nest-server", Ipv4Addr::new(172, 30, 0, 1), 80, 3000);
    scene::expose_service(&lab, &manifests, &service);
    let excluded = "{apiVersion: v1, kind: Node, metadata: {name: nuc01, labels: \
                    {node.kubernetes.io/exclude-from-external-load-balancers: ''}}}";
    manifests.write_file("node.yaml", excluded).unwrap();
    let route = format!("route add {} dev {UPLINK}", service.address);
    lab.netns("client").run_ip_batch(&route).unwrap();
    let mut scene = Scene::start_agent(lab, manifests, &[]);

    let mut args = scene.wait_for_remedy("no-uplink", ", add ");
    let finding = wait_for_own_finding(&scene.agent, "no-owner", "trouble", service.address);
    args.extend(extract_remedy(&finding, "start all agents with "));
    // The card has another XDP program. It appears after the start, so the agent keeps running.
    args.extend(split_args("--interface late0"));
    scene.restart_with_remedy(&[&args[..], &split_args("--attach native")].concat());
    scene
        .node()
        .run_ip_batch("link add early0 type veth")
        .unwrap();
    scene.lab.attach_xdp_pass(NODE, "early0").unwrap();
    scene
        .node()
        .run_ip_batch("link set early0 name late0 up")
        .unwrap();
    args.extend(scene.wait_for_remedy("attach-failed", "beside it with "));
    scene.restart_with_remedy(&args);

    wait_until_cleared(&scene.agent, "attach-failed");
    assert_eq!(scene.attached_interfaces(), [UPLINK, "eth1", "late0"]);
    wait_until("the address is announced", || {
        !scene.announced_vips().is_empty()
    });
    let client = scene.lab.netns("client");
    probe::connect(client, 0, probe::socket_addr(service.address, 80)).unwrap();
    scene.wait_until_no_warnings();
}

#[test]
fn enabling_gossip_as_the_warnings_suggest_switches_remote_backends_from_nat_to_dsr() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(2));
    for service in scene::services() {
        let service = service.with_annotation("naru.dev/mode", "dsr");
        manifests.write_service(&service).unwrap();
    }
    let key = lab.dir().join("gossip.key");
    write_gossip_key(&key, "no secret, but long enough\n");
    let mut scene = Scene::start_agent(lab, manifests, &[]);
    let gossip_args = |scene: &Scene, phrase: &str| {
        let finding = wait_for_own_finding(&scene.agent, "dsr-unavailable", "warning", "nuc02");
        scene::assert_contains_all(&finding.to_string(), &[phrase]);
        let mut args = extract_remedy(&finding, "with the same ");
        args.push(key.display().to_string());
        args
    };

    let args = gossip_args(&scene, "give each a Node object with an InternalIP");
    scene.manifests.write_nodes(scene.lab.topology()).unwrap();
    scene.restart_with_remedy(&args);
    let args = gossip_args(&scene, "nuc02 does not take part in gossip");
    let options = scene::agent_options(&scene.manifests);
    let _peer = scene.lab.start_agent("nuc02", options.args(args)).unwrap();

    wait_until_cleared(&scene.agent, "dsr-unavailable");
    scene.wait_until_no_warnings();
    wait_until(
        "the peer has applied the service, and is reached by dsr",
        || {
            let backends = scene.cli_json("backends");
            let modes = json_rows(&backends).iter().map(|row| row["mode"].as_str());
            BTreeSet::from_iter(modes) == [Some("dsr"), Some("local")].into()
        },
    );
}

#[test]
fn the_status_names_a_strict_rp_filter_that_drops_clients_and_its_remedy_works() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &["--interface", "eth*"]);
    let (node, client) = (scene.node(), scene.lab.netns("client"));
    // The replies leave by a second link.
    let cable = format!(
        "link add eth1 up type veth peer name eth1 netns {}
         address add 10.8.0.1/24 dev eth1
         route add 192.168.56.1 via 10.8.0.2",
        client.name()
    );
    node.run_ip_batch(&cable).unwrap();
    client
        .run_ip_batch("link set eth1 up\naddress add 10.8.0.2/24 dev eth1")
        .unwrap();
    client
        .set_sysctls(&[("ipv4/conf/all/rp_filter", "2")])
        .unwrap();
    node.set_sysctls(&[
        ("ipv4/conf/all/rp_filter", "1"),
        ("ipv4/conf/eth0/rp_filter", "0"),
    ])
    .unwrap();
    let _traffic = probe::keep_requesting(&scene.lab, scene::URL);
    let finding = wait_for_own_finding(&scene.agent, "strict-rp-filter", "trouble", UPLINK);
    node.run_shell(&extract_remedy(&finding, "set ").join(" "))
        .unwrap();
    wait_until_cleared(&scene.agent, "strict-rp-filter");
    scene.count_responses(2);
}

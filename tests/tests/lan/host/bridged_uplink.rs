//! Nodes whose uplink is a port of a bridge, with `br_netfilter`, masquerading and guests.

use std::{net::Ipv4Addr, time::Duration};

use naru_lab::{IpFamilies, Lab, Manifests, Topology, UPLINK, UPLINK_BRIDGE};
use serde_json::json;

use super::plain_cards::list_link_pins;
use crate::{
    forwarding::{
        plain_servers::{
            ask_nginx, assert_downloads, both_families, format_config, start_agent_with_config,
            start_nginx,
        },
        traffic_matrix::assert_all_traffic_works,
    },
    support::{
        probe,
        scene::{
            self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, VIP, assert_same_pods, cli_json,
            wait_until,
        },
    },
};

/// The machine that [`plug_in_guest`] moves from the switch to the node's bridge.
const GUEST: &str = "guest";

fn bridged_topology() -> Topology {
    let topology = Topology::three_nodes_five_pods().with_client(GUEST);
    topology.with_bridged_uplinks().with_cni_masquerade()
}

/// Moves the switch's end of the guest's link into the node's bridge. Returns the port's name.
fn plug_in_guest(lab: &Lab) -> String {
    let (port, node) = (lab.switch_port_name(GUEST).unwrap(), lab.netns(NODE));
    let move_port = format!("link set {port} netns {}", node.name());
    lab.netns("lan").run_ip_batch(&move_port).unwrap();
    let add_port = format!("link set {port} master {UPLINK_BRIDGE} up");
    node.run_ip_batch(&add_port).unwrap();
    port
}

fn count_ports_with_program(scene: &Scene) -> usize {
    let pins = list_link_pins(scene.agent.pin_dir());
    pins.iter().filter(|pin| pin.contains("@port")).count()
}

#[test]
fn clients_and_guests_reach_local_and_remote_pods_before_netfilter_sees_their_packets() {
    for tc in ["auto", "clsact"] {
        let (lab, manifests) = scene::build_lab(bridged_topology());
        // kube-proxy has such a rule for each load balancer address.
        let rule = format!(
            "table ip proxy {{ chain prerouting {{ type nat hook prerouting priority dstnat; \
             ip daddr {VIP} dnat to 10.244.1.250; }}; }}"
        );
        lab.netns(NODE).run("nft", &[&rule]).unwrap();
        let scene = Scene::start_agent(lab, manifests, &["--tc", tc]);
        assert_eq!(scene.attached_interfaces(), [UPLINK_BRIDGE]);
        assert_all_traffic_works(&scene);

        let port = plug_in_guest(&scene.lab);
        wait_until("the new port has the program", || {
            count_ports_with_program(&scene) == 2
        });
        let (vip, timeout) = (probe::socket_addr(VIP, 80), Duration::from_secs(5));
        for machine in ["client", GUEST].map(|name| scene.lab.netns(name)) {
            let pods = probe::tcp_responders(machine, 21_000..21_005, vip);
            assert_same_pods(&pods, scene.pods());
            // Conntrack would reassemble the fragments into a packet that exceeds the MTU.
            let echo = |port| probe::echo_datagram(machine, port, vip, 4_000, timeout).unwrap();
            assert_same_pods(&Vec::from_iter((22_000..22_005).map(echo)), scene.pods());
        }
        // The bridge still carries the guest's other traffic.
        for address in [CLIENT_ADDRESS, NODE_ADDRESS] {
            let ping = format!("ping -c 1 -W 5 {address}");
            scene.lab.netns(GUEST).run_shell(&ping).unwrap();
        }
        assert_eq!(scene.status()["warnings"], json!([]));

        let remove_port = format!("link set {port} nomaster");
        scene.node().run_ip_batch(&remove_port).unwrap();
        wait_until("the former port is detached", || {
            count_ports_with_program(&scene) == 1
        });
        scene.agent.detach().unwrap();
        let filters = scene
            .node()
            .run_shell(&format!("tc filter show dev {UPLINK} ingress"));
        assert_eq!(filters.unwrap().trim(), "");
    }
}

#[test]
fn connections_survive_a_restart_and_a_resize() {
    let mut scene = Scene::with_topology(bridged_topology(), &[]);
    let connections = scene.hold_connections(10);
    let options =
        naru_lab::AgentOptions::new(scene::naru_binary()).with_manifests(&scene.manifests);
    scene
        .agent
        .restart_with(options.args(["--max-flows", "32768"]))
        .unwrap();
    wait_until("the flow table is resized", || {
        scene.agent.read_log().contains("resized the flow table")
    });
    scene::assert_connections_alive(&connections, &[]);
    assert_same_pods(&scene.tcp_responders(21_000..21_005), scene.pods());
}

/// The guest's veth has the programs for pods too, which would send its packets through the firewall.
#[test]
fn a_container_on_the_bridge_is_never_taken_for_a_pod_during_a_restart() {
    let topology = Topology::three_nodes_five_pods().with_client(GUEST);
    let (lab, manifests) = scene::build_lab(topology.with_bridged_uplinks());
    lab.replace_bridged_veth_by_card(NODE).unwrap();
    plug_in_guest(&lab);
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let args = ["--cgroup", cgroup.path().to_str().unwrap()];
    let scene = Scene::start_agent(lab, manifests, &args);
    scene.set_endpoints(&scene.pods_by_locality(false));
    let (guest, vip) = (scene.lab.netns(GUEST), probe::socket_addr(VIP, 80));
    let address = scene.lab.topology().machine_address(GUEST).unwrap();
    let rule = format!(
        "table ip guests {{ chain forward {{ type filter hook forward priority 0; \
         ip saddr {address} counter; }}; }}"
    );
    scene.node().run("nft", &[&rule]).unwrap();
    wait_until("the address is announced", || {
        probe::connect(guest, 0, vip).is_ok()
    });
    let connect = || {
        probe::connect_in_current_netns(0, vip, Duration::from_secs(5)).unwrap();
    };
    guest
        .run_inside(|| scene.repeat_during_restart(connect))
        .unwrap();
    let table = scene.node().run_shell("nft list table ip guests").unwrap();
    assert!(table.contains("counter packets 0 "), "{table}");
}

/// Builds a lab in which the guest runs nginx, after `prepare` has configured its addresses. Then
/// asserts that a service in `mode` with the backend `server` shows it the client's address.
fn assert_guest_sees_client(mode: &str, server: Ipv4Addr, prepare: impl FnOnce(&Lab)) {
    let mut topology = bridged_topology().with_ip_families(IpFamilies::DualStack);
    topology.pods.clear();
    let lab = Lab::build(topology).unwrap();
    plug_in_guest(&lab);
    prepare(&lab);
    let _nginx = start_nginx(&lab, GUEST, &["80"]);
    let agent = start_agent_with_config(&lab, &format_config(mode, &[server], 80), &[]);
    for (vip, client) in both_families(VIP)
        .into_iter()
        .zip(both_families(CLIENT_ADDRESS))
    {
        let answer = ask_nginx(lab.netns("client"), (vip, 80));
        assert_eq!(answer, format!("{GUEST} {client} 80"));
        assert_downloads(&lab, vip);
    }
    assert_eq!(cli_json(&agent, "status")["warnings"], json!([]));
}

#[test]
fn a_guest_is_a_server_in_mode_direct() {
    let server = bridged_topology().machine_address(GUEST).unwrap();
    assert_guest_sees_client("direct", server, |lab| {
        let [vip4, vip6] = both_families(VIP);
        let script = format!(
            "sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
            ip address add {vip4}/32 dev lo; ip address add {vip6}/128 dev lo preferred_lft 0"
        );
        lab.netns(GUEST).run_shell(&script).unwrap();
        // Conntrack sees only the guest's half of a connection, as it would with IPVS.
        let accept_invalid = "nft flush chain ip cni forward";
        lab.netns(NODE).run_shell(accept_invalid).unwrap();
    });
}

#[test]
fn a_masqueraded_guest_is_a_server_in_mode_dnat() {
    // The node masquerades the pod networks, which contain these addresses.
    let (gateway, server) = (Ipv4Addr::new(10, 244, 50, 1), Ipv4Addr::new(10, 244, 50, 2));
    assert_guest_sees_client("dnat", server, |lab| {
        let (node, guest) = (lab.netns(NODE), lab.netns(GUEST));
        let keep_client = "nft insert rule ip cni postrouting ip daddr 10.244.50.0/24 return";
        node.run_shell(keep_client).unwrap();
        // The client is on the same link, so the node would tell the guest to reply directly.
        let ignore_redirects = format!("sysctl -w net.ipv6.conf.{UPLINK}.accept_redirects=0");
        guest.run_shell(&ignore_redirects).unwrap();
        guest
            .run_shell(&format!("ip address flush dev {UPLINK} scope global"))
            .unwrap();
        for (machine, device, address) in [(node, UPLINK_BRIDGE, gateway), (guest, UPLINK, server)]
        {
            let [v4, v6] = both_families(address);
            let lines = format!(
                "address add {v4}/24 dev {device}\naddress add {v6}/120 dev {device} nodad"
            );
            machine.run_ip_batch(&lines).unwrap();
        }
        for gateway in both_families(gateway) {
            guest
                .run_ip_batch(&format!("route add default via {gateway}"))
                .unwrap();
        }
    });
}

/// An agent detaches from a bridge and from its ports one after the other. In between, a frame keeps
/// the flag that it got on its port, and a veth pair carries flags to the next node.
#[test]
fn a_reply_is_translated_after_it_crossed_a_bridge_whose_ports_alone_have_the_program() {
    let scene = Scene::new();
    let (lab, pod_node) = (&scene.lab, "nuc03");
    let no_services = Manifests::create(lab.dir().join("no-services")).unwrap();
    no_services.write_nodes(lab.topology()).unwrap();
    let options = scene::agent_options(&no_services).args(["--tc", "clsact"]);
    let agent = lab.start_agent(pod_node, options).unwrap();
    wait_until("the pod's port has the program", || {
        let filters = lab.netns(pod_node).run_shell(
            "for port in $(ip -br link show master cni0 | cut -d@ -f1); do \
             tc filter show dev $port ingress; done",
        );
        filters.unwrap().contains("naru_tc_ingress")
    });
    agent.stop().unwrap();
    let detach_from_bridge = "tc filter del dev cni0 ingress";
    lab.netns(pod_node).run_shell(detach_from_bridge).unwrap();

    let vip = probe::socket_addr(VIP, 80);
    let pods = probe::tcp_responders(lab.netns("client"), 21_000..21_005, vip);
    assert_same_pods(&pods, scene.pods());
}

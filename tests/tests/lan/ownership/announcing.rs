//! ARP and NDP for VIPs: which node answers, and when it starts and stops answering.

use std::{net::Ipv4Addr, thread, time::Duration};

use naru_lab::{AgentOptions, Topology, UPLINK};

use crate::support::{
    capture::{ArpFrame, Capture},
    probe,
    scene::{self, NODE, Scene, VIP, cli_json, json_rows, services, wait_until},
};

const UNUSED_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 12);
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(300);

#[test]
fn arp_is_answered_only_for_a_vip_and_only_while_the_vip_is_served() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let client = lab.netns("client");
    let mac = lab.netns(NODE).mac_address(UPLINK).unwrap();
    let resolve = |address: Ipv4Addr| {
        lab.client()
            .with_timeout(RESOLVE_TIMEOUT)
            .resolve_mac(address.into())
            .ok()
    };
    assert_eq!(resolve(VIP), None);
    let capture = Capture::start(client);
    let claims = |address| {
        let mut claims = capture.arp_frames();
        claims.retain(|frame| frame.sender_ip == address);
        claims
    };
    let agent = thread::scope(|scope| {
        let starting = scope.spawn(|| {
            lab.start_agent(NODE, scene::agent_options(&manifests))
                .unwrap()
        });
        let is_claimed = || !claims(VIP).is_empty();
        scene::wait_with_timeout(scene::START_TIMEOUT, "the address is claimed", is_claimed);
        // A client that acts on the very first announcement must already be served.
        let answer = probe::query_udp(client, 0, probe::socket_addr(VIP, 80));
        assert!(!answer.unwrap().is_empty());
        starting.join().unwrap()
    });
    wait_until("at least two gratuitous ARPs are sent", || {
        let claims = claims(VIP);
        claims.iter().filter(|frame| frame.is_gratuitous()).count() >= 2
    });
    assert_eq!(resolve(VIP), Some(mac));
    let is_from_node = |frame: &ArpFrame| frame.sender_mac == mac;
    assert!(claims(VIP).iter().all(is_from_node));
    assert_eq!(resolve(UNUSED_IP), None);
    assert!(claims(UNUSED_IP).is_empty());

    // ARP is no longer answered once no Service uses the address.
    for service in services() {
        manifests
            .remove_file(&format!("{}.yaml", service.name))
            .unwrap();
    }
    wait_until("the VIP is released", || {
        json_rows(&cli_json(&agent, "status")["announced"]).is_empty()
    });
    assert_eq!(resolve(VIP), None);
    manifests.write_service(&services()[0]).unwrap();
    wait_until("the VIP is claimed again", || resolve(VIP).is_some());
    // No other node could take the VIP over, so the datapath keeps answering ARP after the agent
    // stops. Only `naru detach` ends that.
    agent.stop().unwrap();
    assert_eq!(resolve(VIP), Some(mac));
    agent.restart().unwrap();
    assert_eq!(resolve(VIP), Some(mac));
    agent.detach().unwrap();
    assert_eq!(resolve(VIP), None);
}

#[test]
fn an_ipv6_vip_is_resolved_by_ndp_and_served() {
    let (lab, _) = scene::build_lab(Topology::three_nodes_five_pods());
    let mut pods = lab.pods().iter();
    let pod = pods.find(|pod| pod.spec().node == NODE).unwrap();
    let (node, client, pod_netns) = (lab.netns(NODE), lab.netns("client"), pod.namespace());
    for (machine, address) in [
        (node, "fd00:56::101/64 dev eth0"),
        (client, "fd00:56::1/64 dev eth0"),
        (node, "fd00:244:1::1/64 dev cni0"),
        (pod_netns, "fd00:244:1::2/64 dev eth0"),
    ] {
        machine
            .run_ip_batch(&format!("address add {address} nodad"))
            .unwrap();
    }
    pod_netns
        .run_ip_batch("route add default via fd00:244:1::1")
        .unwrap();
    node.set_sysctls(&[("ipv6/conf/all/forwarding", "1")])
        .unwrap();
    let program = scene::naru_binary().with_file_name("naru-lab");
    let args = ["pod", "--name", "six", "--listen", "[fd00:244:1::2]:3000"];
    let log = lab.dir().join("six.log");
    let _server = pod_netns
        .spawn_process(program.to_str().unwrap(), &args, &log)
        .unwrap();
    let options = AgentOptions::new(scene::naru_binary());
    let options = options.args(["--vip", "[fd00:56::11]:80"]);
    let options = options.args(["--backend", "[fd00:244:1::2]:3000"]);
    let agent = lab.start_agent(NODE, options).unwrap();
    let pod_responds = || {
        let client = lab.client().with_timeout(Duration::from_millis(500));
        let answer = client.get("http://[fd00:56::11]/");
        answer.is_ok_and(|answer| answer.pod == "six")
    };
    wait_until("a pod answers over IPv6", pod_responds);
    let shown = client.run_shell("ip -6 neigh show fd00:56::11").unwrap();
    let mac = node
        .mac_address(UPLINK)
        .unwrap()
        .map(|byte| format!("{byte:02x}"));
    assert!(shown.contains(&mac.join(":")), "{shown}");
    // The datapath answers NDP before the agent starts to watch for conflicts and joins the
    // solicited-node multicast group.
    let announced = || cli_json(&agent, "status")["announced"][0].clone();
    wait_until("the agent reports the VIP as announced", || {
        announced()["state"] == "answering"
    });
    assert_eq!(announced()["vip"], "fd00:56::11");
    // The client's neighbour entry may stem from the unsolicited advertisement. Flush it to force a
    // solicitation.
    client.run_shell("ip -6 neigh flush dev eth0").unwrap();
    wait_until("the VIP is resolved again", pod_responds);
    assert!(announced()["responses_sent"].as_u64() >= Some(1));
    wait_until("the solicited-node multicast group is joined", || {
        let groups = node.run_shell("ip -6 maddr show dev eth0").unwrap();
        groups.contains("ff02::1:ff00:11")
    });

    agent.detach().unwrap();
    client.run_shell("ip -6 neigh flush dev eth0").unwrap();
    assert!(!pod_responds());
}

#[test]
fn arp_is_answered_on_a_new_interface_that_matches_the_interface_pattern() {
    let scene = Scene::with_topology(Topology::three_nodes_five_pods(), &["--interface", "eth*"]);
    let (node, client) = (scene.node(), scene.lab.netns("client"));
    let count_rows = |list: &str, name: &str| {
        let status = scene.status();
        let all = json_rows(&status[list]).iter();
        all.filter(|row| row["interface"] == name).count()
    };
    assert_eq!(count_rows("attachments", UPLINK), 1);
    assert_eq!(count_rows("attachments", "cni0"), 0, "does not match");
    let add_veth = format!(
        "link add eth9 type veth peer name eth9 netns {}",
        client.name()
    );
    node.run_ip_batch(&add_veth).unwrap();
    let up = "address add 192.168.57.1/24 dev eth9\nlink set eth9 up\n";
    client.run_ip_batch(up).unwrap();
    node.run_ip_batch("link set eth9 up").unwrap();
    wait_until("the new interface is attached", || {
        count_rows("attachments", "eth9") == 1
    });
    wait_until("ARP for the VIP is answered on the new interface", || {
        client
            .run_shell("arping -c1 -w1 -I eth9 192.168.56.11")
            .is_ok()
    });
    node.run_ip_batch("link delete eth9").unwrap();
    wait_until("the deleted interface is no longer listed", || {
        count_rows("attachments", "eth9") == 0
    });
    assert_eq!(count_rows("announced", "eth9"), 0);
}

#[test]
fn an_idle_node_checks_its_link_without_broadcasts() {
    let scene = Scene::with_apps(&["web"], 1, "", &[]);
    let [node, client] =
        [NODE, "client"].map(|name| scene.lab.topology().machine_address(name).unwrap());
    scene
        .node()
        .run_shell(&format!("ping -c1 -W2 {client}"))
        .unwrap();
    let capture = Capture::start(scene.lab.netns("client"));
    let list_requests = || {
        let mut frames = capture.arp_frames();
        frames.retain(|frame| frame.sender_ip == node);
        frames
    };
    let goal = "the node has asked its neighbour three times";
    scene::wait_with_timeout(scene::START_TIMEOUT, goal, || list_requests().len() >= 3);
    let requests = list_requests();
    let is_unicast = |frame: &ArpFrame| frame.destination_mac != [0xff; 6];
    assert!(requests.iter().all(is_unicast), "{requests:?}");
}

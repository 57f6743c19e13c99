//! Recovery after the uplink goes down, or is deleted and recreated.

use std::{collections::BTreeSet, time::Duration};

use naru_lab::{Topology, UPLINK};
use serde_json::json;

use crate::support::{
    probe,
    scene::{NODE, Scene, VIP, assert_round_robin, wait_until},
};

impl Scene {
    /// Brings the uplink up and restores the routes to the pod networks, as a host's network
    /// scripts would.
    fn configure_uplink(&self) {
        let mut lines = format!("link set {UPLINK} up\n");
        let nodes = self.lab.topology().nodes.iter();
        for peer in nodes.filter(|node| node.name != NODE) {
            lines += &format!("route replace {} via {}\n", peer.pod_cidr, peer.address);
        }
        self.node().run_ip_batch(&lines).unwrap();
    }

    /// Waits until every pod responds over TCP, then asserts exact round robin over UDP from ten
    /// ports starting at `first_port`.
    fn assert_service_recovers(&self, first_port: u16) {
        let timeout = Duration::from_millis(300);
        let mut seen = BTreeSet::new();
        wait_until("every pod answers again", || {
            let client = self.lab.netns("client");
            let stream =
                probe::connect_with_timeout(client, 0, probe::socket_addr(VIP, 80), timeout);
            seen.extend(stream.and_then(|mut stream| probe::query_pod_name(&mut stream)));
            seen.len() == self.pods().len()
        });
        let responders = self.udp_responders(first_port..first_port + 10);
        assert_round_robin(&responders, self.pods());
    }

    fn is_answering_arp(&self) -> bool {
        self.status()["announced"][0]["state"] == "answering"
    }
}

#[test]
fn a_deleted_and_recreated_uplink_is_reattached_and_serves_again() {
    let args = ["--interface", UPLINK, "--attach", "native"];
    let scene = Scene::with_topology(Topology::three_nodes_five_pods(), &args);
    scene.assert_service_recovers(20_000);
    let attached = || scene.status()["attachments"][0].clone();
    let index = attached()["ifindex"].clone();
    let missing = || scene.status()["missing_interfaces"].take();

    // This also deletes the veth peer.
    let delete = format!("link delete {UPLINK}");
    scene.node().run_ip_batch(&delete).unwrap();
    wait_until("the uplink is reported as missing", || {
        missing() == json!([UPLINK])
    });
    assert!(attached().is_null());

    scene.lab.create_uplink(NODE).unwrap();
    scene.configure_uplink();
    wait_until("the agent is attached again", || {
        attached()["native"] == true
    });
    assert_ne!(attached()["ifindex"], index);
    assert_eq!(missing(), json!([]));
    wait_until("ARP for the VIP is answered", || scene.is_answering_arp());
    scene.assert_service_recovers(21_000);
    let mac = scene.client().resolve_mac(VIP.into()).unwrap();
    assert_eq!(mac, scene.node().mac_address(UPLINK).unwrap());

    // A restarted agent also works with the recreated interface.
    scene.agent.restart().unwrap();
    scene.assert_service_recovers(22_000);
}

#[test]
fn detach_succeeds_after_an_interface_with_clsact_filters_was_deleted() {
    let scene = Scene::with_topology(Topology::three_nodes_no_pods(), &["--tc", "clsact"]);
    scene.agent.stop().unwrap();
    let delete = format!("link delete {UPLINK}");
    scene.node().run_ip_batch(&delete).unwrap();
    scene.agent.detach().unwrap();
    assert!(!scene.agent.pin_dir().exists());
}

#[test]
fn the_vip_is_served_again_after_the_uplink_goes_down_and_up() {
    let scene = Scene::new();
    scene.assert_service_recovers(20_000);
    let down = format!("link set {UPLINK} down");
    scene.node().run_ip_batch(&down).unwrap();
    wait_until("ARP for the VIP is not answered", || {
        !scene.is_answering_arp()
    });
    scene.configure_uplink();
    wait_until("ARP for the VIP is answered", || scene.is_answering_arp());
    scene.assert_service_recovers(21_000);
}

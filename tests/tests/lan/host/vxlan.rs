//! Pods behind a Flannel-style VXLAN device. The tunnel's MTU is smaller than the LAN's, and
//! replies are addressed to the device's own IP.

use std::{io::ErrorKind, time::Duration};

use naru_lab::{PodSpec, TUNNEL, Topology, UPLINK};
use nix::errno::Errno;
use serde_json::json;

use crate::{
    operation::agent_restart::BackgroundTraffic,
    support::{
        probe,
        scene::{
            CLIENT_ADDRESS, NODE, Scene, TCP_SERVICE, TUNNEL_ADDRESS, VIP, assert_contains_all,
            json_rows, string_field, wait_until,
        },
    },
};

/// Starts a VXLAN scene whose only endpoints are the pods on nuc02, and also returns those pods.
fn start_with_remote_endpoints() -> (Scene, Vec<PodSpec>) {
    let scene = Scene::with_vxlan(Topology::three_nodes_five_pods());
    let mut pods = scene.pods().to_vec();
    pods.retain(|pod| pod.node == "nuc02");
    scene.set_endpoints(&pods);
    (scene, pods)
}

#[test]
fn flows_to_pods_behind_vxlan_use_the_tunnel_address_for_snat() {
    let scene = Scene::with_vxlan(Topology::three_nodes_five_pods());
    let status = scene.status();
    let attached = json_rows(&status["attachments"]).iter();
    let attached: Vec<_> = attached.map(|row| string_field(row, "interface")).collect();
    assert_eq!(attached, [UPLINK, TUNNEL]);
    assert_eq!(status["warnings"], json!([]));

    let mut streams: Vec<_> = scene.pods().iter().map(|_| scene.connect()).collect();
    for stream in &mut streams {
        let (pod, seen_source) = probe::query_pod_and_source(stream);
        let expected = match scene.pod(&pod).node == NODE {
            true => CLIENT_ADDRESS,
            false => TUNNEL_ADDRESS,
        };
        assert_eq!(seen_source.ip(), expected, "{pod}");
    }

    for row in json_rows(&scene.cli_json("backends")) {
        let local = row["node"] == NODE;
        assert_eq!(row["mode"], if local { "local" } else { "nat" }, "{row}");
        if row["service"] == TCP_SERVICE {
            let packets = |field: &str| row[field].as_u64().unwrap();
            assert!(packets("packets_in") > 2, "{row}");
            // Replies of local pods go through the network stack, so their count is not checked.
            assert!(local || packets("packets_out") > 2, "{row}");
        }
    }
    let flows = scene.cli_json("flows");
    let flows = json_rows(&flows["flows"]);
    assert_eq!(flows.len(), streams.len(), "{flows:?}");
    let source = format!("{TUNNEL_ADDRESS}:");
    let by_tunnel = flows.iter().filter_map(|flow| flow["snat"].as_str());
    let by_tunnel = by_tunnel.filter(|snat| snat.starts_with(&source));
    assert_eq!(by_tunnel.count(), 3, "{flows:?}");

    scene.set_endpoints(&scene.pods_by_locality(false));
    let explained = scene.cli_json("explain 192.168.56.1:40000 192.168.56.11:80");
    assert_eq!(explained["verdict"], "forward_nat", "{explained}");
    assert_eq!(explained["mode"], "nat", "{explained}");
    assert_eq!(explained["egress"], TUNNEL, "{explained}");
    assert!(string_field(&explained, "source").starts_with(&source));
}

#[test]
fn status_suggests_the_interface_flag_for_an_unattached_pod_tunnel() {
    let scene = Scene::with_topology(
        Topology::three_nodes_five_pods().with_vxlan(),
        &["--interface", "eth0"],
    );
    assert_contains_all(&scene.cli_text("status"), &["add --interface flannel.1"]);
}

#[test]
fn a_client_learns_the_tunnel_mtu_by_icmp_and_large_uploads_arrive_intact() {
    let (scene, pods) = start_with_remote_endpoints();
    let client = scene.lab.netns("client");
    // Simulate a CNI that ignores the tunnel overhead: the pods use the LAN's MTU and advertise the
    // matching MSS.
    for (index, pod) in scene.pods().iter().enumerate() {
        let outside = format!("link set veth{index} mtu 1500");
        scene.lab.netns(&pod.node).run_ip_batch(&outside).unwrap();
        scene
            .lab
            .netns(&pod.name)
            .run_ip_batch("link set eth0 mtu 1500")
            .unwrap();
    }
    let vip = probe::socket_addr(VIP, 80);
    let timeout = Duration::from_millis(500);
    let ask = || probe::echo_datagram(client, 20_000, vip, 1_472, timeout);
    let error = ask().expect_err("larger than the tunnel's MTU");
    assert_eq!(
        error.raw_os_error(),
        Some(Errno::EMSGSIZE as i32),
        "{error}"
    );
    assert_eq!(scene.verdict_count("tc-ingress", "too_big"), 1);
    // The pod also has to learn the MTU, from its own node, when it first replies.
    wait_until("a fragmented datagram is echoed intact", || ask().is_ok());
    assert_eq!(scene.verdict_count("tc-ingress", "too_big"), 1);

    // Make the client forget the path MTU.
    client.run_ip_batch("route flush cache").unwrap();
    probe::assert_echoes(pods.iter().map(|_| scene.connect()), 3_000_000);
    assert!(scene.verdict_count("tc-ingress", "too_big") > 1);
}

/// Senders that do not set DF get no ICMP error about the smaller MTU, so their packets must be
/// fragmented.
#[test]
fn large_datagrams_and_icmp_errors_from_pods_pass_through_the_vxlan_tunnel() {
    let (scene, pods) = start_with_remote_endpoints();
    let (client, vip) = (scene.lab.netns("client"), probe::socket_addr(VIP, 80));
    let timeout = Duration::from_secs(3);
    for port in 20_000..20_000 + pods.len() as u16 {
        probe::echo_datagram(client, port, vip, 4_000, timeout).unwrap();
    }
    for pod in &pods {
        scene.lab.pod(&pod.name).kill().unwrap();
    }
    for _ in &pods {
        let kind = probe::expect_failure(|| probe::query_udp(client, 0, vip));
        assert_eq!(kind, ErrorKind::ConnectionRefused);
    }
    let errors = scene.verdict_count("tc-ingress", "error_reply");
    assert_eq!(errors, pods.len() as u64);
}

#[test]
fn killing_and_restarting_the_agent_loses_no_request_to_pods_behind_vxlan() {
    let (scene, _) = start_with_remote_endpoints();
    let traffic = BackgroundTraffic::start(&scene);
    traffic.assert_survives_agent_kill(&scene);
    traffic.stop_and_assert_no_loss();
}

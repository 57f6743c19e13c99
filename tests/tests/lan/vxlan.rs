//! Pods behind a VXLAN device like Flannel's: the way is narrower than the LAN, and what
//! comes back is addressed to the device's own address.

use std::{io::ErrorKind, time::Duration};

use naru_lab::{PodSpec, TUNNEL, Topology, UPLINK};
use nix::errno::Errno;
use serde_json::json;

use crate::{
    agent_restart::Busy,
    probe,
    scene::{
        CLIENT_ADDRESS, NODE, SERVICE, Scene, TUNNEL_ADDRESS, VIP, assert_says, rows, text, wait,
    },
};

/// The pods of another node alone serve, which are behind the tunnel.
fn behind_the_tunnel() -> (Scene, Vec<PodSpec>) {
    let scene = Scene::with_vxlan(Topology::nuc());
    let mut pods = scene.pods().to_vec();
    pods.retain(|pod| pod.node == "nuc02");
    scene.set_endpoints(&pods);
    (scene, pods)
}

#[test]
fn what_is_behind_the_tunnel_is_shown_with_the_tunnel_s_own_address() {
    let scene = Scene::with_vxlan(Topology::nuc());
    let status = scene.status();
    let attached = rows(&status["attachments"]).iter();
    let attached: Vec<_> = attached.map(|row| text(row, "interface")).collect();
    assert_eq!(attached, [UPLINK, TUNNEL]);
    assert_eq!(status["warnings"], json!([]));

    let mut streams: Vec<_> = scene.pods().iter().map(|_| scene.connect()).collect();
    for stream in &mut streams {
        let (pod, seen) = probe::seen_as(stream);
        let expected = match scene.pod(&pod).node == NODE {
            true => CLIENT_ADDRESS,
            false => TUNNEL_ADDRESS,
        };
        assert_eq!(seen.ip(), expected, "{pod}");
    }

    for row in rows(&scene.json("backends")) {
        let local = row["node"] == NODE;
        assert_eq!(row["mode"], if local { "local" } else { "nat" }, "{row}");
        if row["service"] == SERVICE {
            let packets = |field: &str| row[field].as_u64().unwrap();
            assert!(packets("packets_in") > 2, "{row}");
            // Replies of pods here are the stack's to carry.
            assert!(local || packets("packets_out") > 2, "{row}");
        }
    }
    let flows = scene.json("flows");
    let flows = rows(&flows["flows"]);
    assert_eq!(flows.len(), streams.len(), "{flows:?}");
    let source = format!("{TUNNEL_ADDRESS}:");
    let by_tunnel = flows.iter().filter_map(|flow| flow["snat"].as_str());
    let by_tunnel = by_tunnel.filter(|snat| snat.starts_with(&source));
    assert_eq!(by_tunnel.count(), 3, "{flows:?}");

    scene.set_endpoints(&scene.by(false));
    let explained = scene.json("explain 192.168.56.1:40000 192.168.56.11:80");
    assert_eq!(explained["mode"], "nat", "{explained}");
    assert_eq!(explained["egress"], TUNNEL, "{explained}");
    assert!(text(&explained, "source").starts_with(&source));
}

#[test]
fn a_tunnel_that_the_agent_is_not_told_of_is_named_with_the_remedy() {
    let scene = Scene::with(Topology::nuc().with_vxlan(), &[]);
    assert_says(&scene.says("status"), &["add --interface flannel.1"]);
}

#[test]
fn a_client_is_told_the_tunnel_s_mtu_and_uploads_arrive_whole() {
    let (scene, pods) = behind_the_tunnel();
    let client = scene.lab.node("client");
    // A CNI that has not thought of it: the servers know of the LAN's MTU alone, and tell
    // clients that.
    for (index, pod) in scene.pods().iter().enumerate() {
        let outside = format!("link set veth{index} mtu 1500");
        scene.lab.node(&pod.node).ip(&outside).unwrap();
        scene
            .lab
            .node(&pod.name)
            .ip("link set eth0 mtu 1500")
            .unwrap();
    }
    let vip = probe::at(VIP, 80);
    let soon = Duration::from_millis(500);
    let ask = || probe::echo_datagram(client, 20_000, vip, 1_472, soon);
    let told = ask().expect_err("larger than the tunnel's MTU");
    assert_eq!(told.raw_os_error(), Some(Errno::EMSGSIZE as i32), "{told}");
    assert_eq!(scene.verdict("tc-ingress", "too_big"), 1);
    // The pod is told of it as well, by its node, when it first answers.
    wait("a datagram in parts comes back whole", || ask().is_ok());
    assert_eq!(scene.verdict("tc-ingress", "too_big"), 1);

    // The client forgets what it was told.
    client.ip("route flush cache").unwrap();
    probe::assert_echoes(pods.iter().map(|_| scene.connect()), 3_000_000);
    assert!(scene.verdict("tc-ingress", "too_big") > 1);
}

/// Nobody is told of a smaller MTU who has left it to routers to cut packets.
#[test]
fn large_datagrams_arrive_whole_and_an_error_from_behind_the_tunnel_reaches_the_client() {
    let (scene, pods) = behind_the_tunnel();
    let (client, vip) = (scene.lab.node("client"), probe::at(VIP, 80));
    let patience = Duration::from_secs(3);
    for port in 20_000..20_000 + pods.len() as u16 {
        probe::echo_datagram(client, port, vip, 4_000, patience).unwrap();
    }
    for pod in &pods {
        scene.lab.pod(&pod.name).kill().unwrap();
    }
    for _ in &pods {
        let (kind, took) = probe::failure(|| probe::ask(client, 0, vip));
        assert_eq!(kind, ErrorKind::ConnectionRefused);
        assert!(took < Duration::from_secs(1), "{took:?}");
    }
    let errors = scene.verdict("tc-ingress", "error_reply");
    assert_eq!(errors, pods.len() as u64);
}

#[test]
fn an_agent_killed_and_restarted_loses_no_request_through_the_tunnel() {
    let (scene, _) = behind_the_tunnel();
    let busy = Busy::start(&scene);
    busy.outlives_its_agent(&scene);
    busy.end();
}

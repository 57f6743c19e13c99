//! Clients that only seem to fail do not make a healthy service fail the check.

use std::{
    net::UdpSocket,
    thread,
    time::{Duration, Instant},
};

use naru_lab::{Protocol, ServiceSpec};

use crate::support::{
    probe,
    scene::{self, Scene, URL, VIP, json_rows, wait_until},
};

/// Longer than the agent needs to confirm a real failure.
const OBSERVATION_TIME: Duration = Duration::from_secs(6);

/// Repeats `misbehave`, and asserts that the agent sees the finding `id`, but never a trouble.
fn assert_no_trouble_during(scene: &Scene, id: &str, misbehave: impl Fn()) {
    let (start, mut is_noticed) = (Instant::now(), false);
    while start.elapsed() < OBSERVATION_TIME || !is_noticed {
        assert!(
            start.elapsed() < 2 * scene::WAIT_TIMEOUT,
            "{id} is not noticed"
        );
        misbehave();
        let status = scene.status();
        assert!(
            json_rows(&status["troubles"]).is_empty(),
            "{}",
            status["findings"]
        );
        is_noticed |= json_rows(&status["findings"])
            .iter()
            .any(|finding| finding["id"] == id);
    }
}

/// Starts an agent with one pod, and makes the client drop the packets that `rule` matches.
fn start_with_client_that_drops(rule: &str) -> Scene {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    wait_until("clients are served", || scene.client().get(URL).is_ok());
    let client = scene.lab.netns("client");
    client
        .run_shell(&format!("iptables -A {rule} -j DROP"))
        .unwrap();
    scene
}

fn request_in_vain(scene: &Scene) {
    let curl = format!("curl -s --max-time 3.5 {URL}");
    scene.lab.netns("client").run_shell(&curl).unwrap_err();
}

fn wait_until_a_served_client_clears_all(scene: &Scene) {
    scene.lab.netns("client").run_shell("iptables -F").unwrap();
    wait_until("a served client ends the finding", || {
        scene.client().get(URL).is_ok() && json_rows(&scene.status()["findings"]).is_empty()
    });
}

#[test]
fn a_client_that_ignores_the_syn_acks_raises_no_trouble() {
    let scene = start_with_client_that_drops(&format!("INPUT -s {VIP}"));
    assert_no_trouble_during(&scene, "replies-lost", || request_in_vain(&scene));
    wait_until_a_served_client_clears_all(&scene);
}

#[test]
fn a_client_that_repeats_its_data_raises_no_trouble() {
    let scene =
        start_with_client_that_drops(&format!("INPUT -s {VIP} -p tcp --tcp-flags SYN NONE"));
    assert_no_trouble_during(&scene, "data-unacknowledged", || request_in_vain(&scene));
    wait_until_a_served_client_clears_all(&scene);
}

#[test]
fn a_client_that_the_backend_has_banned_raises_no_trouble() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let client = scene.lab.netns("client");
    client
        .run_ip_batch("address add 192.168.56.7/24 dev eth0")
        .unwrap();
    wait_until("clients are served", || scene.client().get(URL).is_ok());
    let pod = scene.lab.netns(&scene.pods()[0].name);
    pod.run_shell("iptables -A INPUT -s 192.168.56.7 -j DROP")
        .unwrap();
    assert_no_trouble_during(&scene, "backend-silent", || {
        let curl = format!("curl -s --interface 192.168.56.7 --max-time 3.5 {URL}");
        client.run_shell(&curl).unwrap_err();
    });
}

#[test]
fn garbage_that_a_dns_server_ignores_raises_no_trouble() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let pod = scene.lab.netns(&scene.pods()[0].name);
    let server = pod
        .run_inside(|| UdpSocket::bind("0.0.0.0:53"))
        .unwrap()
        .unwrap();
    thread::spawn(move || {
        server.set_read_timeout(Some(scene::WAIT_TIMEOUT)).unwrap();
        let mut query = [0; 512];
        while let Ok((length, client)) = server.recv_from(&mut query) {
            let has_one_question = query[..length].get(4..6) == Some(&[0, 1]);
            if has_one_question {
                server.send_to(&query[..length], client).unwrap();
            }
        }
    });
    scene
        .expose_service(&ServiceSpec::new("nest-server", VIP, 53, 53).with_protocol(Protocol::Udp));
    assert_no_trouble_during(&scene, "backend-silent", || {
        let (to, timeout) = (probe::socket_addr(VIP, 53), Duration::from_millis(300));
        let query = || probe::query_udp_in_current_netns(0, to, timeout);
        scene
            .lab
            .netns("client")
            .run_inside(query)
            .unwrap()
            .unwrap_err();
    });
}

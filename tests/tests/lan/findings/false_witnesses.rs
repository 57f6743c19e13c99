//! Clients that only seem to fail do not make a healthy service fail the check.

use std::time::{Duration, Instant};

use crate::support::scene::{self, Scene, URL, VIP, json_rows, wait_until};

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
fn a_client_that_repeats_its_data_raises_no_trouble() {
    let scene =
        start_with_client_that_drops(&format!("INPUT -s {VIP} -p tcp --tcp-flags SYN NONE"));
    assert_no_trouble_during(&scene, "data-unacknowledged", || request_in_vain(&scene));
    wait_until_a_served_client_clears_all(&scene);
}

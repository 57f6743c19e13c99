//! Backup backends, which receive new connections only while no regular backend is available.

use std::fs;

use naru_lab::{AgentOptions, PodSpec, RequestStats};

use crate::support::scene::{
    self, NODE, Scene, URL, VIP, assert_connections_alive, find_row, naru_binary, wait_until,
};

#[test]
fn a_backup_backend_serves_only_while_all_others_are_down_and_keeps_its_connections() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(3));
    let address = |pod: &PodSpec| format!("{}:3000", pod.address);
    let [first, second, backup] = [0, 1, 2].map(|index| lab.topology().pods[index].clone());
    let config = format!(
        "services:
- frontend: {VIP}:80
  health_check: {{check: tcp, interval: 100ms, timeout: 100ms, rise: 1, fall: 2}}
  backends: ['{}', '{}', {{address: '{}', backup: true}}]
",
        address(&first),
        address(&second),
        address(&backup)
    );
    let file = lab.dir().join("naru.yaml");
    fs::write(&file, config).unwrap();
    let options = AgentOptions::new(naru_binary()).args(["--max-flows", "16384", "--config"]);
    let scene = Scene {
        agent: lab.start_agent(NODE, options.arg(file)).unwrap(),
        manifests,
        lab,
    };
    let served_by = |pods: &[&PodSpec]| {
        let tally = RequestStats::from_results(&scene.client().get_many(URL, 12).unwrap());
        let all = pods
            .iter()
            .all(|pod| tally.responses_by_pod.contains_key(&pod.name));
        tally.failed == 0 && all && tally.responses_by_pod.len() == pods.len()
    };
    let condition = || {
        let backends = scene.cli_json("backends");
        find_row(&backends, "address", &address(&backup))["condition"].clone()
    };
    assert!(served_by(&[&first, &second]));
    assert_eq!(condition(), "backup");

    scene.lab.pod(&first.name).kill().unwrap();
    wait_until("only the second backend serves", || served_by(&[&second]));
    scene.lab.pod(&second.name).kill().unwrap();
    wait_until("the backup serves", || served_by(&[&backup]));
    assert_eq!(condition(), "ready");
    let open = scene.hold_connections(1);

    scene.lab.pod(&first.name).start().unwrap();
    wait_until("the first backend serves again", || served_by(&[&first]));
    assert_eq!(condition(), "backup");
    assert_connections_alive(&open, &[]);
}

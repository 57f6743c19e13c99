//! The handling of invalid manifests.

use serde_json::json;

use crate::support::scene::{
    Scene, assert_contains_all, assert_same_pods, json_rows, services, wait_until,
};

#[test]
fn an_invalid_object_keeps_its_last_valid_state_and_is_reported_with_file_line_and_reason() {
    let scene = Scene::new();
    let source = || scene.status()["source"].take();
    assert_eq!(source()["current"], true);
    let names = || scene.cli_json("services")[0]["name"].clone();
    let before = names();

    // Make one invalid and one valid change. Only the valid change is applied.
    let [tcp, udp] = services();
    let file = format!("{}.yaml", tcp.name);
    let wrong = tcp.to_yaml().replace("port: 80\n", "port: 800000\n");
    let wrong = format!("# As in the tutorial.\n---\n{wrong}");
    scene.manifests.write_file(&file, &wrong).unwrap();
    wait_until("the manifest is refused", || source()["current"] == false);
    scene
        .manifests
        .write_endpoints(&udp, &scene.pods()[..1])
        .unwrap();
    let problems = source()["problems"].take();
    let [problem] = json_rows(&problems) else {
        panic!("not one problem: {problems}");
    };
    let problem = problem.as_str().unwrap();
    assert_contains_all(problem, &[&format!("{file}:3: "), "nest-server", "800000"]);
    assert_contains_all(&scene.cli_text("status"), &["REFUSED", problem]);
    assert_contains_all(&scene.agent.read_log(), &[problem]);

    // For a YAML syntax error, the line of the error is reported instead of the start of the
    // object.
    let broken = tcp.to_yaml().replace("  ports:\n", "  ports: [\n");
    scene.manifests.write_file(&file, &broken).unwrap();
    wait_until("the syntax error is reported", || {
        let problems = source()["problems"].to_string();
        (12..=15).any(|line| problems.contains(&format!("{file}:{line}")))
    });

    assert_eq!(names(), before);
    let backend_count = scene.pods().len() + 1;
    wait_until("the other Service has its new endpoints", || {
        json_rows(&scene.cli_json("backends")).len() == backend_count
    });
    let assert_served = || {
        assert_same_pods(&scene.udp_responders(20_000..20_005), &scene.pods()[..1]);
        scene.count_responses(10);
    };
    assert_served();

    // A restarted agent knows the last valid version, and applies changes to other objects.
    scene.agent.kill().unwrap();
    scene.agent.restart().unwrap();
    assert_eq!(source()["current"], false);
    assert_served();
    for count in [2, 1] {
        let pods = &scene.pods()[..count];
        scene.manifests.write_endpoints(&udp, pods).unwrap();
        wait_until("the other Service follows its endpoints", || {
            json_rows(&scene.cli_json("backends")).len() == scene.pods().len() + count
        });
    }

    // Without saved versions, as after an upgrade, the agent leaves the datapath as it is.
    scene.agent.kill().unwrap();
    std::fs::remove_dir_all(scene.agent.state_dir().join("last-valid")).unwrap();
    scene.agent.restart().unwrap();
    assert_eq!(source()["current"], false);
    assert_served();

    scene.manifests.write_service(&tcp).unwrap();
    wait_until("the corrected manifest is applied", || {
        source()["current"] == true
    });
    assert_eq!(source()["problems"], json!([]));
    assert_same_pods(&scene.udp_responders(22_000..22_003), &scene.pods()[..1]);
}

//! Tests the algorithm `least-connections` and slow start, with real connections.

use naru_lab::{Lab, Manifests, ServiceSpec};

use crate::support::scene::{self, Scene, VIP, json_rows, wait_until};

#[test]
fn a_busy_backend_gets_no_requests_and_a_new_one_starts_slowly() {
    let lab = Lab::build(scene::topology_with_pods(3)).unwrap();
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    let scene = Scene::start_agent(lab, manifests, &[]);
    let pods = scene.pods();
    let service = ServiceSpec::new("web", VIP, 80, 3000)
        .with_annotation("naru.dev/algorithm", "least-connections");
    let list_weights = || -> Vec<_> {
        let backends = scene.cli_json("backends");
        json_rows(&backends)
            .iter()
            .map(|backend| backend["weight"].as_u64().unwrap())
            .collect()
    };
    let serve = |service: &ServiceSpec, count: usize| {
        scene.manifests.write_service(service).unwrap();
        scene
            .manifests
            .write_endpoints(service, &pods[..count])
            .unwrap();
        wait_until("the backends are served", || list_weights().len() == count);
    };
    serve(&service, 1);
    let busy = scene.hold_connections(4);
    serve(&service, 2);
    let responses = scene.count_responses(20);
    assert_eq!(Vec::from_iter(responses), [(pods[1].name.clone(), 20)]);
    drop(busy);
    wait_until("both backends serve", || {
        scene.count_responses(4).len() == 2
    });

    serve(
        &service.clone().with_annotation("naru.dev/slow-start", "1h"),
        1,
    );
    scene
        .manifests
        .write_endpoints(&service, [&pods[0], &pods[2]])
        .unwrap();
    wait_until("the new backend has a tenth of its weight", || {
        list_weights().iter().sum::<u64>() == 11
    });
    let held = scene.hold_connections(22).snapshot();
    let of_new_backend = held
        .iter()
        .filter(|connection| connection.pod == pods[2].name);
    assert_eq!(of_new_backend.count(), 2);
    serve(&service.with_annotation("naru.dev/slow-start", "1s"), 3);
    wait_until("all backends have their full weight", || {
        list_weights() == [1, 1, 1]
    });
}

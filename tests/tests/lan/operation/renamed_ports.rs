//! A port's new name, which reaches the Service and its EndpointSlices at different times.

use naru_lab::{Endpoint, ServiceSpec};

use crate::support::scene::{Scene, URL, assert_connections_alive, wait_until};

const CONTROLLER_LABELS: &str =
    "labels:\n    endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io";

#[test]
fn connections_survive_while_the_service_and_its_slice_disagree_about_the_name() {
    let (scene, service) = (Scene::new(), ServiceSpec::nest_server());
    let endpoints: Vec<_> = scene.pods().iter().map(Endpoint::from).collect();
    let rename_in_slice = |name: &str| {
        let slice = service
            .endpoints_yaml(&endpoints)
            .replace("labels:", CONTROLLER_LABELS);
        // The Service lacks the other port's name too, as if one edit had renamed both.
        let slice = slice.replace(
            "name: \"\"",
            &format!("{{name: admin, port: 9}}\n  - name: '{name}'"),
        );
        scene
            .manifests
            .write_file("nest-server-endpoints.yaml", &slice)
            .unwrap();
    };
    let held = scene.hold_connections(endpoints.len());
    rename_in_slice("");
    // A named target port does not say which of the slice's ports it is, so new clients have to wait.
    for (name, target_port, serves_new_clients) in
        [("first", "3000", true), ("second", "http", false)]
    {
        let renamed = service
            .to_yaml()
            .replace("3000", &format!("{target_port}\n      name: {name}"));
        scene
            .manifests
            .write_file("nest-server.yaml", &renamed)
            .unwrap();
        wait_until("the agent has the name", || {
            scene.cli_text("services").contains(name)
        });
        assert_eq!(
            scene.client().get(URL).is_ok(),
            serves_new_clients,
            "{name}"
        );
        assert_connections_alive(&held, &[]);
        rename_in_slice(name);
        wait_until("new clients are served", || scene.client().get(URL).is_ok());
        assert_connections_alive(&held, &[]);
    }
}

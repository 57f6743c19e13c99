//! Backends that take no new connections, mostly because of `naru drain`.

use serde_json::json;

use crate::support::scene::{
    self, Scene, assert_connections_alive, assert_contains_all, assert_same_pods, json_rows,
    services, string_field, wait_until,
};

#[test]
fn a_drained_backend_gets_no_new_connections_across_agent_restarts_until_undrained() {
    let scene = Scene::new();
    let open = scene.hold_connections(scene.pods().len());
    let victims = [true, false].map(|local| scene.first_pod(local));
    let [address, name] = [victims[0].address.to_string(), victims[1].name.clone()];
    let reply = scene.cli_json(&format!("drain {address}"));
    assert_eq!(reply["backends"], json!([format!("{address}:3000")]));
    let output = scene.cli_text(&format!("drain {name}"));
    assert_contains_all(&output, &[&format!("default/{name} is drained")]);

    let drained = || {
        let backends = scene.cli_json("backends");
        let drained = json_rows(&backends).iter();
        let drained = drained.filter(|row| row["condition"] == "drained");
        let names = drained.map(|row| {
            assert_eq!(row["weight"], 0);
            string_field(row, "name").to_owned()
        });
        names.collect::<Vec<_>>()
    };
    let (pods, mut others) = (scene.pods(), scene.pods().to_vec());
    others.retain(|pod| !victims.contains(pod));
    for phase in ["as asked", "after a restart", "after a kill"] {
        if phase == "after a kill" {
            scene.agent.kill().unwrap();
        }
        if phase != "as asked" {
            scene.agent.restart().unwrap();
        }
        assert_same_pods(&drained(), &victims);
        assert_same_pods(scene.count_responses(40).keys(), &others);
        assert_connections_alive(&open, &[]);
    }

    // The drain persists while the backend is absent from the manifests, and the status reports it
    // meanwhile.
    scene.set_endpoints(&others);
    assert_contains_all(&scene.cli_text("status"), &["there is no such backend now"]);
    for service in services() {
        scene.manifests.write_endpoints(&service, pods).unwrap();
    }
    wait_until("the backends are back and still drained", || {
        drained().len() == 4
    });
    assert_same_pods(&drained(), &victims);
    assert_same_pods(scene.count_responses(40).keys(), &others);

    scene.cli_text(&format!("drain {address} --undo"));
    scene.cli_text(&format!("drain {name} --undo"));
    assert!(drained().is_empty());
    assert_same_pods(scene.count_responses(40).keys(), pods);
    assert_eq!(scene.status()["drained"], json!([]));
}

#[test]
fn drain_rejects_unknown_backends_and_warns_when_the_last_backend_is_drained() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    for (args, reason) in [
        (&["drain", "10.9.9.9"][..], "no backend 10.9.9.9"),
        (&["drain", "10.244.1.2:81"], "no backend 10.244.1.2:81"),
        (&["drain", "nobody"], "no backend nobody"),
        (&["drain", "10.244.1.2", "--undo"], "is not drained"),
    ] {
        let output = scene.agent.cli_command(args).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
        assert_contains_all(&String::from_utf8_lossy(&output.stderr), &[reason]);
    }
    let output = scene.cli_text("drain 10.244.1.2:3000");
    assert_contains_all(&output, &["default/nest-server:80 has no backend left"]);
    let remedy = "undo the drain with `naru drain 10.244.1.2:3000 --undo`";
    assert_contains_all(&scene.cli_text("status"), &[remedy]);
}

#[test]
fn shell_completion_for_drain_lists_backends_with_their_connection_counts() {
    let scene = Scene::with_topology(scene::topology_with_pods(2), &[]);
    let open = scene.hold_connections(4);
    let pod = scene.first_pod(true);
    let address = format!("{}:3000", pod.address);
    let program = scene::naru_binary();
    let dir = program.parent().unwrap().display();
    let state = scene.agent.state_dir().display();
    // `COMP_TYPE` is 9 for the first Tab, and 63 for the second Tab, which lists the candidates.
    let complete = |prefix: &str, comp_type: u8| {
        let script = format!(
            "export PATH={dir}:$PATH NARU_STATE_DIR={state}; \
             source <(naru completions bash); COMP_WORDS=(naru drain '{prefix}'); COMP_CWORD=2; \
             COMP_TYPE={comp_type}; _clap_complete_naru naru '{prefix}' drain; printf '%s\\n' \
             \"${{COMPREPLY[@]}}\""
        );
        let output = scene.node().run("bash", &["-c", &script]).unwrap();
        output.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let name = format!("default/{}", pod.name);
    assert_eq!(complete(&name, 9), [name.as_str()]);
    assert_eq!(complete(&address, 9), [address.as_str()]);
    assert_eq!(complete("10.9", 9), [""]);
    let listed = complete("", 63);
    let row = format!("{address}  (2 connections, ready)");
    assert!(listed.contains(&row), "{listed:?}");

    let has_connections = |count: u8| {
        let output = scene.cli_text(&format!("drain {}", pod.name));
        output.contains(&format!("{address} still has {count} connections"))
    };
    assert!(has_connections(2));
    drop(open);
    wait_until("the connections have closed", || has_connections(0));
}

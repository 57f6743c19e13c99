//! Tests replacing a single agent under load, alternating between the release and the current build.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use naru_lab::{Agent, Algorithm, Protocol, ServiceSpec};
use naru_tests::naru_binary;

use crate::{
    formats::{
        METRICS_ADDRESS, contains_state, json_schema, metrics_schema, pinned_map_ids, read_state,
    },
    release_binary,
    testbed::{
        UpgradeTestbed, assigned_addresses, json_rows, pool_service, wait_for, wait_until_equal,
    },
    traffic::{Target, Traffic},
    translated_sockets::TranslatedSockets,
};

const NODE: &str = "nuc01";
const NODE_PORT: u16 = 30080;
const CLUSTER_IP: &str = "10.96.0.10";

/// Returns the test Services. Each has pods on the node under test (`local` mode) and on other
/// nodes (`nat` mode).
fn test_services() -> Vec<ServiceSpec> {
    vec![
        pool_service("round-robin")
            .with_node_port(NODE_PORT)
            .with_spec_field("clusterIP", CLUSTER_IP),
        pool_service("maglev").with_algorithm(Algorithm::Maglev),
        pool_service("affinity").with_spec_field("sessionAffinity", "ClientIP"),
        pool_service("udp").with_protocol(Protocol::Udp),
        pool_service("checked")
            .with_annotation("naru.dev/health-check", "tcp interval=5s timeout=4s"),
        pool_service("local")
            .with_spec_field("externalTrafficPolicy", "Local")
            .with_spec_field("loadBalancerSourceRanges", "[192.168.56.0/24]"),
    ]
}

#[test]
fn a_node_keeps_serving_and_keeps_its_state_across_upgrade_and_downgrade() {
    upgrade_and_downgrade("auto");
}

#[test]
fn a_node_with_native_xdp_keeps_serving_across_upgrade_and_downgrade() {
    upgrade_and_downgrade("native");
}

fn upgrade_and_downgrade(attach_mode: &str) {
    let mut services = test_services();
    let testbed = UpgradeTestbed::new(&services);
    let (lab, client) = (&testbed.lab, testbed.lab.netns("client"));
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = |program: &Path| {
        let options = testbed.agent_options(program).args([
            "--metrics",
            METRICS_ADDRESS,
            "--attach",
            attach_mode,
        ]);
        options.arg("--cgroup").arg(cgroup.path())
    };
    let mut agent = lab.start_agent(NODE, options(&release_binary())).unwrap();
    testbed.wait_for_targets(&agent, &services);
    // This Service sorts first but gets the last address, so a restarted agent can reproduce the
    // allocation only from `state.json`.
    let late = pool_service("a-late-one");
    testbed.add_service(&late);
    services.push(late);
    let mut targets = testbed.wait_for_targets(&agent, &services);
    targets.extend(node_port_and_pod_targets(&testbed));
    let drained = lab.topology().pods.last().unwrap().address.to_string();
    agent.run_cli(&["drain", &drained]).unwrap();
    wait_for("health checks have run", || {
        let health = read_state(&agent)["health"].clone();
        (json_rows(&health).len() == lab.pods().len())
            .then_some(())
            .ok_or(health)
    });

    let mut traffic = vec![Traffic::start(client, &targets)];
    let local_pod = lab.topology().pods.iter().find(|pod| pod.node == NODE);
    let mut translated_sockets = [NODE, &local_pod.unwrap().name]
        .map(|machine| TranslatedSockets::open(lab.netns(machine), &cgroup, &targets))
        .into_iter();
    let (assigned, backends) = (assigned_addresses(&agent), list_backends(&agent));
    assert!(backends.iter().any(|backend| backend.contains("\"nat\"")));
    let old_schema = output_schema(&testbed, &agent, &targets[1], &drained);
    let (state, maps) = (read_state(&agent), pinned_map_ids(&agent));

    for (step, program) in [
        ("upgrade", naru_binary()),
        ("downgrade", release_binary()),
        ("second upgrade", naru_binary()),
        ("second downgrade", release_binary()),
    ] {
        let is_upgrade = program == naru_binary();
        let packets_before = count_service_packets(&agent);
        let verdicts_before = count_packets_by_verdict(&agent);
        agent.restart_with(options(&program)).unwrap();
        let packets = count_service_packets(&agent);
        let verdicts = count_packets_by_verdict(&agent);
        assert_eq!(assigned_addresses(&agent), assigned, "{step}");
        wait_until_equal(step, &backends, || list_backends(&agent));
        // Connections opened under this version must also survive the next step.
        testbed.wait_for_targets(&agent, &services);
        traffic.push(Traffic::start(client, &targets));
        for traffic in &mut traffic {
            traffic.assert_no_broken_connections(step);
        }
        // Only the first upgrade meets sockets that the release has translated.
        translated_sockets
            .by_ref()
            .for_each(TranslatedSockets::assert_still_working);
        let curl = format!("curl -fsS --noproxy '*' --max-time 5 http://{CLUSTER_IP}/");
        cgroup
            .run_script(lab.netns(NODE).command("sh"), &curl)
            .unwrap_or_else(|error| panic!("{step}: {error:#}\n{}", agent.read_log()));

        let current_state = read_state(&agent);
        assert!(
            contains_state(&current_state, &state),
            "{step}: {state:#} became {current_state:#}"
        );
        let current_maps = pinned_map_ids(&agent);
        let replaced = maps
            .iter()
            .filter(|(pin, id)| current_maps.get(*pin) != Some(id));
        assert_eq!(
            replaced.collect::<Vec<_>>(),
            [],
            "{step}: maps were replaced"
        );
        if is_upgrade {
            assert!(packets >= packets_before, "{step}: counters were reset");
            assert!(!verdicts_before.is_empty());
            for (key, before) in &verdicts_before {
                assert!(
                    verdicts.get(key) >= Some(before),
                    "{step}: {key} was {before}: {verdicts:?}"
                );
            }
            let new_schema = output_schema(&testbed, &agent, &targets[1], &drained);
            let lost: Vec<_> = old_schema.difference(&new_schema).collect();
            assert!(lost.is_empty(), "{step}: lost {lost:#?}");
        } else {
            assert_commands_work(&testbed, &agent, &naru_binary());
        }
    }

    traffic.clear();
    agent.detach().unwrap();
    let pins = agent.pin_dir().display();
    let find = format!("[ ! -e {pins} ] || find {pins} -type f");
    let leftover_pins = lab.netns(NODE).run_shell(&find).unwrap();
    assert_eq!(
        leftover_pins.trim(),
        "",
        "the release's `naru detach` leaves pins"
    );
}

/// Returns two targets that are not VIPs: the node port, and the IP address of a local pod. Adds
/// the client's route to that pod.
fn node_port_and_pod_targets(testbed: &UpgradeTestbed) -> [Target; 2] {
    let topology = testbed.lab.topology();
    let node = topology.machine_address(NODE).unwrap();
    let pod = topology.pods.iter().find(|pod| pod.node == NODE).unwrap();
    let route = format!("route replace {}/32 via {node}", pod.address);
    testbed.lab.netns("client").run_ip_batch(&route).unwrap();
    [
        ("node port", (node, NODE_PORT)),
        ("pod address", (pod.address, pod.port)),
    ]
    .map(|(name, address)| Target {
        name: name.to_owned(),
        address: address.into(),
        protocol: Protocol::Tcp,
    })
}

/// Returns the packets that the programs have counted, by hook and verdict.
fn count_packets_by_verdict(agent: &Agent) -> BTreeMap<String, u64> {
    let status = agent.run_cli_json(&["status"]).unwrap();
    let rows = json_rows(&status["verdicts"]).iter();
    let key = |row: &serde_json::Value| format!("{} {}", row["hook"], row["verdict"]);
    rows.map(|row| (key(row), row["packets"].as_u64().unwrap()))
        .collect()
}

/// Returns the number of packets that clients have sent to all services.
fn count_service_packets(agent: &Agent) -> u64 {
    let services = agent.run_cli_json(&["services"]).unwrap();
    let rows = json_rows(&services).iter();
    rows.map(|row| row["packets_in"].as_u64().unwrap()).sum()
}

fn list_backends(agent: &Agent) -> BTreeSet<String> {
    let backends = agent.run_cli_json(&["backends"]).unwrap();
    let fields = ["service", "address", "mode", "condition"];
    let rows = json_rows(&backends).iter();
    rows.map(|row| fields.map(|field| row[field].to_string()).join(" "))
        .collect()
}

/// Returns the schema of the agent's metrics and of the JSON output of the commands that query the
/// agent. `target` must be a Maglev Service.
fn output_schema(
    testbed: &UpgradeTestbed,
    agent: &Agent,
    target: &Target,
    drained: &str,
) -> BTreeSet<String> {
    let (vip, frontend) = (target.address.ip().to_string(), target.address.to_string());
    let mut schema = metrics_schema(testbed.lab.netns(NODE));
    for args in [
        &["status"][..],
        &["services"],
        &["backends"],
        &["flows"],
        &["pools"],
        &["owner", &vip],
        &["drain", drained],
    ] {
        schema.extend(json_schema(args[0], &agent.run_cli_json(args).unwrap()));
    }
    // The fields depend on the backend's mode, and Maglev spreads these clients over all backends.
    for port in 9000..9016 {
        let explained =
            agent.run_cli_json(&["explain", &format!("192.168.56.1:{port}"), &frontend]);
        schema.extend(json_schema("explain", &explained.unwrap()));
    }
    schema
}

/// Asserts that the CLI of another version can query the running agent. This happens in a package
/// upgrade, which replaces the binary before it restarts the agent.
fn assert_commands_work(testbed: &UpgradeTestbed, agent: &Agent, program: &Path) {
    for subcommand in ["status", "services", "backends", "flows", "pools"] {
        let mut command = testbed.lab.netns(NODE).command(program);
        let output = command
            .arg(subcommand)
            .envs(agent.cli_environment())
            .output()
            .unwrap();
        assert!(output.status.success(), "naru {subcommand}: {output:?}");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(!text.contains("are unknown"), "naru {subcommand}: {text}");
    }
}

//! One agent is replaced under load: by today's version, by the release, and by today's again.

use std::{collections::BTreeSet, path::Path};

use naru_lab::{Agent, Algorithm, Protocol, ServiceSpec};
use naru_tests::naru;

use crate::{
    Release,
    formats::{METRICS, contains_state, json_schema, metrics_schema, pinned_maps, read_state},
    testbed::{Site, addresses, rows, service, wait_for, wait_until_equal},
    traffic::{Target, Traffic},
};

const NODE: &str = "nuc01";
const NODE_PORT: u16 = 30080;
const CLUSTER_IP: &str = "10.96.0.10";

/// Each Service has pods on the node, in mode `local`, and on other nodes, in mode `nat`.
fn services() -> Vec<ServiceSpec> {
    vec![
        service("round-robin")
            .on_node(NODE_PORT)
            .with("clusterIP", CLUSTER_IP),
        service("maglev").by(Algorithm::Maglev),
        service("affinity").with("sessionAffinity", "ClientIP"),
        service("udp").over(Protocol::Udp),
        service("checked").annotated("naru.dev/health-check", "tcp interval=5s timeout=4s"),
        service("local")
            .with("externalTrafficPolicy", "Local")
            .with("loadBalancerSourceRanges", "[192.168.56.0/24]"),
    ]
}

pub fn upgrade_and_downgrade(release: Release) {
    let mut services = services();
    let site = Site::new(&services);
    let (lab, client) = (&site.lab, site.lab.node("client"));
    let cgroup = lab.cgroup(NODE).unwrap();
    let options = |program: &Path| {
        let options = site.options(program).args(["--metrics", METRICS]);
        options.arg("--cgroup").arg(cgroup.path())
    };
    let mut agent = lab.agent(NODE, options(&release.program())).unwrap();
    site.wait_for_targets(&agent, &services);
    // This name sorts first and gets the last address, which only state.json can reproduce.
    let late = service("a-late-one");
    site.expose(&late);
    services.push(late);
    let mut targets = site.wait_for_targets(&agent, &services);
    targets.extend(direct_targets(&site));
    let drained = lab.topology().pods.last().unwrap().address.to_string();
    agent.cli(&["drain", &drained]).unwrap();
    wait_for("health checks have run", || {
        let health = read_state(&agent)["health"].clone();
        (rows(&health).len() == lab.pods().len())
            .then_some(())
            .ok_or(health)
    });

    let mut traffic = vec![Traffic::start(client, &targets)];
    let (assigned, backends) = (addresses(&agent), list_backends(&agent));
    assert!(backends.iter().any(|backend| backend.contains("\"nat\"")));
    let old_schema = output_schema(&site, &agent, &targets[1], &drained);
    let (state, maps) = (read_state(&agent), pinned_maps(&agent));

    for (step, program) in [
        ("upgrade", naru()),
        ("downgrade", release.program()),
        ("second upgrade", naru()),
        ("second downgrade", release.program()),
    ] {
        let is_upgrade = program == naru();
        if !is_upgrade && !release.clean_downgrade {
            traffic.clear();
        }
        agent.restart_with(options(&program)).unwrap();
        assert_eq!(addresses(&agent), assigned, "{step}");
        wait_until_equal(step, &backends, || list_backends(&agent));
        // Connections that this version opens have to survive the next step too.
        site.wait_for_targets(&agent, &services);
        traffic.push(Traffic::start(client, &targets));
        // A starting release misses packets to its pods' own addresses, see docs/operating.md.
        let excused: &[&str] = if is_upgrade { &[] } else { &["pod address"] };
        for traffic in &mut traffic {
            traffic.assert_unbroken(step, excused);
        }
        let curl = format!("curl -fsS --noproxy '*' --max-time 5 http://{CLUSTER_IP}/");
        cgroup.run(lab.node(NODE).command("sh"), &curl).unwrap();

        let now = read_state(&agent);
        assert!(
            contains_state(&now, &state),
            "{step}: {state:#} became {now:#}"
        );
        let now = pinned_maps(&agent);
        let replaced = maps.iter().filter(|(pin, id)| now.get(*pin) != Some(id));
        assert_eq!(
            replaced.collect::<Vec<_>>(),
            [],
            "{step}: maps were replaced"
        );
        if is_upgrade {
            let new_schema = output_schema(&site, &agent, &targets[1], &drained);
            let lost: Vec<_> = old_schema.difference(&new_schema).collect();
            assert!(lost.is_empty(), "{step}: lost {lost:#?}");
        } else {
            assert_commands_work(&site, &agent, &naru());
        }
    }

    traffic.clear();
    agent.detach().unwrap();
    let pins = agent.pin_dir().display();
    let find = format!("[ ! -e {pins} ] || find {pins} -type f");
    let left = lab.node(NODE).sh(&find).unwrap();
    assert_eq!(left.trim(), "", "the release's `naru detach` leaves pins");
}

/// Returns the node port, and the own address of a pod on the node.
fn direct_targets(site: &Site) -> [Target; 2] {
    let topology = site.lab.topology();
    let node = topology.address_of(NODE).unwrap();
    let pod = topology.pods.iter().find(|pod| pod.node == NODE).unwrap();
    let route = format!("route replace {}/32 via {node}", pod.address);
    site.lab.node("client").ip(&route).unwrap();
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

fn list_backends(agent: &Agent) -> BTreeSet<String> {
    let backends = agent.json(&["backends"]).unwrap();
    let fields = ["service", "address", "mode", "condition"];
    let rows = rows(&backends).iter();
    rows.map(|row| fields.map(|field| row[field].to_string()).join(" "))
        .collect()
}

/// Lists the JSON fields of the commands that ask the agent, and its metrics. `target` uses Maglev.
fn output_schema(site: &Site, agent: &Agent, target: &Target, drained: &str) -> BTreeSet<String> {
    let (vip, frontend) = (target.address.ip().to_string(), target.address.to_string());
    let mut schema = metrics_schema(site.lab.node(NODE));
    for call in [
        &["status"][..],
        &["services"],
        &["backends"],
        &["flows"],
        &["pools"],
        &["owner", &vip],
        &["drain", drained],
    ] {
        schema.extend(json_schema(call[0], &agent.json(call).unwrap()));
    }
    // The fields depend on the backend's mode, and Maglev spreads these clients over all backends.
    for port in 9000..9016 {
        let explained = agent.json(&["explain", &format!("192.168.56.1:{port}"), &frontend]);
        schema.extend(json_schema("explain", &explained.unwrap()));
    }
    schema
}

/// Asserts that the command of another version can ask the running agent. A package upgrade replaces
/// the program before it restarts the agent.
fn assert_commands_work(site: &Site, agent: &Agent, program: &Path) {
    for subcommand in ["status", "services", "backends", "flows", "pools"] {
        let mut command = site.lab.node(NODE).command(program);
        let output = command
            .arg(subcommand)
            .envs(agent.environment())
            .output()
            .unwrap();
        assert!(output.status.success(), "naru {subcommand}: {output:?}");
    }
}

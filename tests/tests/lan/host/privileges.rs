//! The agent works with only the capabilities that its DaemonSet grants.

use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
};

use aya::programs::{SchedClassifier, TcAttachType};
use lb_datapath::has_third_party_connect_programs;
use naru_lab::{ContainerLimits, Lab, ServiceSpec, UPLINK};
use nix::net::if_::if_nametoindex;
use serde_json::{Value, json};

use crate::support::{
    cgroup::CgroupScene,
    scene::{
        self, NODE, Scene, assert_connections_alive, assert_same_pods, naru_binary,
        topology_with_pods, wait_until,
    },
};

const DAEMON_SET: &str = include_str!("../../../../deploy/agent.yaml");
/// The mask of CAP_NET_ADMIN, CAP_NET_RAW, CAP_PERFMON and CAP_BPF in `/proc/PID/status`.
const EFFECTIVE_CAPABILITIES: &str = "CapEff:\t000000c000003000";
/// The file in the lab's directory to which [`select_proxy`] appends the logs of its agents.
const SELECTION_LOG: &str = "selection.log";

/// Returns a command prefix that runs a program with exactly the DaemonSet's capabilities.
fn create_launcher(lab: &Lab) -> Vec<String> {
    assert!(!DAEMON_SET.contains("hostPID"));
    let (_, rest) = DAEMON_SET.split_once("add: [").unwrap();
    let (names, _) = rest.split_once(']').unwrap();
    let limits = ContainerLimits {
        cpu_request_millicores: 1000,
        capabilities: names.split(", ").map(str::to_owned).collect(),
    };
    lab.create_launcher(NODE, &limits).unwrap()
}

/// Returns the name of the only pod veth, and the reason why its packets do not bypass the stack.
fn read_bypass_blocker(scene: &Scene) -> (String, Value) {
    let pods = scene.status()["pods"].as_object().unwrap().clone();
    pods.into_iter().next().unwrap()
}

/// Attaches the uplink's egress program to `veth` too, in place of another tool's program. It stays
/// attached until the result is dropped.
fn attach_third_party_program(veth: &str) -> SchedClassifier {
    let (_, mut programs) =
        SchedClassifier::query_tcx(if_nametoindex(UPLINK).unwrap(), TcAttachType::Egress).unwrap();
    let mut program =
        SchedClassifier::from_program_info(programs.remove(0), "other".into()).unwrap();
    program
        .attach(if_nametoindex(veth).unwrap(), TcAttachType::Egress)
        .unwrap();
    program
}

#[test]
fn the_agent_serves_restarts_and_detaches_with_the_capabilities_of_the_daemon_set() {
    let (lab, manifests) = scene::build_lab(topology_with_pods(2));
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let launcher = create_launcher(&lab);
    let options = scene::agent_options(&manifests)
        .args(["--cgroup", cgroup.path().to_str().unwrap()])
        .with_launcher(launcher.clone());
    let agent = lab.start_agent(NODE, options).unwrap();
    let scene = Scene {
        agent,
        manifests,
        lab,
    };
    let fixture = CgroupScene { scene, cgroup };
    let scene = &fixture.scene;
    let status = fs::read_to_string(format!("/proc/{}/status", scene.agent.pid().unwrap()));
    assert!(status.unwrap().contains(EFFECTIVE_CAPABILITIES));

    let with_cluster_ip = |service: ServiceSpec| {
        service
            .with_spec_field("clusterIP", "10.96.0.80")
            .with_spec_field("loadBalancerSourceRanges", "[192.168.56.0/24]")
    };
    scene.update_services(with_cluster_ip, |row| row["internal"] != json!([]));
    let connections = scene.hold_connections(2);
    scene.agent.restart().unwrap();
    assert_connections_alive(&connections, &[]);
    assert_same_pods(scene.count_responses(4).keys(), scene.pods());
    for machine in &fixture.node_and_pod() {
        let responders = fixture.responding_pods(machine, [10, 96, 0, 80].into());
        assert_same_pods(&responders, scene.pods());
    }

    // The agent tells its own programs on a pod's veth from others. Each change rescans the veths.
    let (veth, blocker) = read_bypass_blocker(scene);
    assert_eq!(blocker, Value::Null);
    let program = scene
        .node()
        .run_inside(|| attach_third_party_program(&veth));
    scene.update_services(|service| service, |row| row["internal"] == json!([]));
    wait_until("the other program is detected", || {
        read_bypass_blocker(scene).1 == "other BPF programs are attached"
    });
    drop(program);
    let log = scene.agent.read_log();
    assert!(!log.contains("not permitted"), "{log}");

    scene.agent.stop().unwrap();
    let mut detach = scene.node().command(&launcher[0]);
    detach.args(&launcher[1..]).arg(naru_binary()).arg("detach");
    let output = detach.envs(scene.agent.cli_environment()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let pin_dir = scene.agent.pin_dir();
    assert!(!pin_dir.exists());
    assert!(!has_third_party_connect_programs(fixture.cgroup.path(), pin_dir).unwrap());
    let uplink = scene.node().run("ip", &["link", "show", UPLINK]).unwrap();
    assert!(!uplink.contains("xdp"), "{uplink}");
}

/// Starts an agent with `--replace-kube-proxy=auto` whose state file names `stored`, and returns the
/// proxy that it selects. The agent loads no programs, because its API server lists no objects.
fn select_proxy(fixture: &CgroupScene, pin_dir: &Path, stored: &str) -> String {
    let lab = &fixture.scene.lab;
    let dir = tempfile::tempdir_in(lab.dir()).unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let kubeconfig = json!({
        "current-context": "lab",
        "contexts": [{"name": "lab", "context": {"cluster": "lab"}}],
        "clusters": [{"name": "lab", "cluster": {"server": "http://127.0.0.1:6443"}}],
    });
    fs::write(path("kubeconfig"), kubeconfig.to_string()).unwrap();
    fs::write(
        path("service-proxy.json"),
        json!({"served_by": stored}).to_string(),
    )
    .unwrap();
    let inode = |file| fs::metadata(file).unwrap().ino();
    let first_inode = inode(path("service-proxy.json"));
    let mut command = create_launcher(lab);
    command.extend([
        naru_binary().display().to_string(),
        "agent".to_owned(),
        "--kubernetes".to_owned(),
        "--replace-kube-proxy=auto".to_owned(),
        format!("--kubeconfig={}", path("kubeconfig")),
        format!("--cgroup={}", fixture.cgroup.path().display()),
        format!("--pin-dir={}", pin_dir.display()),
        format!("--state-dir={}", path("")),
    ]);
    let log = lab.dir().join(SELECTION_LOG);
    let node = fixture.scene.node();
    let _agent = node
        .spawn_process(&command[0], &command[1..], &log)
        .unwrap();
    wait_until("the agent has replaced its state file", || {
        inode(path("service-proxy.json")) != first_inode
    });
    let saved = fs::read_to_string(path("service-proxy.json")).unwrap();
    let saved: Value = serde_json::from_str(&saved).unwrap();
    saved["served_by"].as_str().unwrap().to_owned()
}

/// Answers the first request with the version that the API server of k3s reports.
fn answer_version_request(api_server: &TcpListener) {
    let (mut stream, _) = api_server.accept().unwrap();
    let mut request = [0; 4096];
    let length = stream.read(&mut request).unwrap();
    assert!(request[..length].starts_with(b"GET /version"));
    let body = json!({"gitVersion": "v1.33.4+k3s1"});
    write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
}

#[test]
fn other_service_proxies_are_detected_with_the_capabilities_of_the_daemon_set() {
    let fixture = CgroupScene::new();
    let (scene, node) = (&fixture.scene, fixture.scene.node());
    let attached_pins = scene.agent.pin_dir();
    // For an agent with another pin directory, the scene's programs are those of a third party.
    let empty_pins = attached_pins.join("other");
    let select_at_boot = || select_proxy(&fixture, &empty_pins, "naru");
    let listen = |port| {
        let listener = node.run_inside(|| TcpListener::bind(("127.0.0.1", port)));
        listener.unwrap().unwrap()
    };
    let add_interface = |name: &str| {
        let line = format!("link add {name} type bridge");
        node.run_ip_batch(&line).unwrap();
    };
    assert_eq!(select_at_boot(), "naru");

    let unit = fixture
        .cgroup
        .path()
        .join("system.slice/kube-proxy.service");
    fs::create_dir_all(&unit).unwrap();
    assert_eq!(select_at_boot(), "naru", "the unit has no process");
    let process = node
        .spawn_process("sleep", &["60"], &scene.lab.dir().join("sleep.log"))
        .unwrap();
    fs::write(
        unit.join("cgroup.procs"),
        process.pid().unwrap().to_string(),
    )
    .unwrap();
    assert_eq!(select_at_boot(), "kube-proxy");
    drop(process);

    let healthz = listen(10256);
    assert_eq!(select_at_boot(), "kube-proxy");
    let api_server = listen(6443);
    let api_server = thread::spawn(move || answer_version_request(&api_server));
    assert_eq!(select_at_boot(), "k3s");
    api_server.join().unwrap();
    drop(healthz);

    add_interface("cilium_host");
    assert_eq!(select_at_boot(), "cilium");
    add_interface("kube-dummy-if");
    // The agent's own socket program does not make Cilium a service proxy.
    let select_at_restart = |stored| select_proxy(&fixture, attached_pins, stored);
    assert_eq!(select_at_restart("kube-router"), "kube-router");

    // An interface that was there while Naru served is a leftover, and starts no handover.
    assert_eq!(select_at_restart("naru"), "naru");
    let log = fs::read_to_string(scene.lab.dir().join(SELECTION_LOG)).unwrap();
    assert!(log.contains("its interface kube-dummy-if"), "{log}");
    assert!(!log.contains("is starting"), "{log}");
}

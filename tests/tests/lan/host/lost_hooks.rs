//! Other software removes Naru's TC programs, or ends the chain before them.

use std::{
    fs,
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    thread::sleep,
    time::Duration,
};

use aya::{
    Ebpf,
    programs::{
        LinkOrder, SchedClassifier,
        tc::{TcAttach, TcAttachType},
    },
};
use naru_lab::{NetNs, UPLINK, build_constant_program};
use serde_json::json;

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, wait_for_stable_owner},
    probe,
    scene::{
        CLIENT_ADDRESS, NODE_ADDRESS, Scene, VIP, WAIT_TIMEOUT, assert_contains_all, cli_json,
        json_rows, string_field, topology_with_pods, wait_until,
    },
};

const CLSACT_ARGS: [&str; 2] = ["--tc", "clsact"];
const TCX_NEXT: i32 = -1;
const TCX_PASS: i32 = 0;
/// The end of a `tc filter add` command for a filter that accepts every packet, and ends the chain.
const ACCEPT_ALL: &str = "bpf bytecode '1,6 0 0 4294967295'";

/// Attaches a TCX program that returns `action` before all others on the uplink, until it is dropped.
fn attach_foreign_program(node: &NetNs, direction: TcAttachType, action: i32) -> Ebpf {
    let mut ebpf = Ebpf::load(&build_constant_program("classifier", action).unwrap()).unwrap();
    let program = ebpf.program_mut("constant").unwrap();
    let program: &mut SchedClassifier = program.try_into().unwrap();
    program.load().unwrap();
    let first = TcAttach::Tcx {
        attach_type: direction,
        order: LinkOrder::first(),
    };
    let attached =
        node.run_inside(|| program.attach(nix::net::if_::if_nametoindex(UPLINK).unwrap(), first));
    attached.unwrap().unwrap();
    ebpf
}

/// Returns whether a client that does not know the VIP's MAC address gets an answer.
fn is_vip_served(client: &NetNs) -> bool {
    client.run_ip_batch("neigh flush all").unwrap();
    let (vip, timeout) = (probe::socket_addr(VIP, 80), Duration::from_millis(500));
    probe::connect_with_timeout(client, 0, vip, timeout).is_ok()
}

impl Scene {
    fn wait_for_repair(&self, log_line: &str, count: usize) {
        wait_until(log_line, || {
            self.agent.read_log().matches(log_line).count() >= count
        });
        wait_until("the VIP is served", || {
            is_vip_served(self.lab.netns("client"))
        });
        assert_eq!(self.status()["troubles"], json!([]));
    }
}

#[test]
fn naru_overtakes_a_tcx_program_only_if_that_ends_the_chain() {
    let scene = Scene::with_topology(topology_with_pods(1), &[]);
    let directions = [TcAttachType::Ingress, TcAttachType::Egress];
    let _monitors =
        directions.map(|direction| attach_foreign_program(scene.node(), direction, TCX_NEXT));
    // This is longer than the agent takes to overtake a program.
    sleep(Duration::from_secs(5));
    assert!(!scene.agent.read_log().contains("ended the chain"));

    let _blockers =
        directions.map(|direction| attach_foreign_program(scene.node(), direction, TCX_PASS));
    assert!(!is_vip_served(scene.lab.netns("client")));
    scene.wait_for_repair("ended the chain; Naru now runs before it", 2);
}

#[test]
fn deleted_filters_return_and_overtake_a_filter_that_ends_the_chain() {
    let scene = Scene::with_topology(topology_with_pods(1), &CLSACT_ARGS);
    let run = |command: &str| scene.node().run_shell(command).unwrap();
    run(&format!(
        "tc filter del dev {UPLINK} ingress; tc filter del dev {UPLINK} egress"
    ));
    scene.wait_for_repair("were removed; attaching them again", 1);

    run(&format!(
        "tc filter add dev {UPLINK} ingress priority 1 {ACCEPT_ALL}"
    ));
    scene.wait_for_repair("ended the chain; Naru now runs before it", 1);
    scene.agent.restart().unwrap();
    assert!(is_vip_served(scene.lab.netns("client")));
    scene.agent.detach().unwrap();
    let filters = run(&format!("tc filter show dev {UPLINK} ingress"));
    assert!(
        filters.contains("bytecode") && !filters.contains("naru"),
        "{filters}"
    );
}

#[test]
fn filters_that_outlive_all_pins_pass_the_traffic_of_the_host() {
    let scene = Scene::with_topology(topology_with_pods(1), &CLSACT_ARGS);
    let client = scene.lab.netns("client");
    wait_until("the VIP is served", || is_vip_served(client));
    scene.agent.stop().unwrap();
    fs::remove_dir_all(scene.agent.pin_dir()).unwrap();
    // The kernel empties the table of stages from a work queue.
    let (vip, timeout) = (probe::socket_addr(VIP, 80), Duration::from_millis(500));
    wait_until("the stages are gone", || {
        probe::connect_with_timeout(client, 0, vip, timeout).is_err()
    });
    let filters = format!("tc filter show dev {UPLINK} ingress");
    assert_contains_all(&scene.node().run_shell(&filters).unwrap(), &["naru"]);

    let ends = [(client, CLIENT_ADDRESS), (scene.node(), NODE_ADDRESS)];
    for [(from, from_address), (to, to_address)] in [ends, [ends[1], ends[0]]] {
        from.run_ip_batch("neigh flush all").unwrap();
        let listener = to.run_inside(|| TcpListener::bind((to_address, 22)));
        let _listener = listener.unwrap().unwrap();
        probe::connect(from, 0, (to_address, 22).into()).unwrap();
        // The datagram is fragmented.
        let bind = |address| move || UdpSocket::bind((address, 0)).unwrap();
        let sender = from.run_inside(bind(from_address)).unwrap();
        let receiver = to.run_inside(bind(to_address)).unwrap();
        receiver.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        (sender.send_to(&[0; 4_000], receiver.local_addr().unwrap())).unwrap();
        assert_eq!(receiver.recv(&mut [0; 8_000]).unwrap(), 4_000);
        // A closed port answers with an ICMP error.
        sender.connect((to_address, 9)).unwrap();
        sender.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        sender.send(b"?").unwrap();
        let error = sender.recv(&mut [0; 1]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
    scene.agent.restart().unwrap();
    wait_until("the VIP is served again", || is_vip_served(client));
}

#[test]
fn a_node_that_cannot_repair_its_hook_gives_its_address_up_and_says_why() {
    let cluster = GroupBuilder::tutorial()
        .with_agent_args(CLSACT_ARGS)
        .start();
    let find_owner = || {
        let mut agents = cluster.agents();
        agents.find(|agent| !json_rows(&cli_json(agent, "status")["announced"]).is_empty())
    };
    let owner = cluster.agent(&wait_for_stable_owner(&cluster)).unwrap();
    let (node, client) = (
        cluster.lab().netns(owner.node_name()),
        cluster.lab().netns("client"),
    );
    // No filter for all protocols can share this priority.
    let block = format!("tc filter add dev {UPLINK} ingress priority 1 protocol ip {ACCEPT_ALL}");
    node.run_shell(&block).unwrap();
    wait_until("another node has the address", || {
        find_owner().is_some_and(|agent| agent.node_name() != owner.node_name())
    });
    wait_until("the VIP is served", || is_vip_served(client));
    let check = || owner.cli_command(&["status", "--check"]).output().unwrap();
    assert!(!check().status.success());
    let finding = wait_for_own_finding(owner, "hook-lost", "trouble", UPLINK);
    assert_contains_all(
        string_field(&finding, "remedy"),
        &["tc filter show dev eth0 ingress"],
    );
    assert_contains_all(
        &cli_json(owner, "status")["troubles"].to_string(),
        &["hook-lost"],
    );

    node.run_shell(&format!("tc filter del dev {UPLINK} ingress priority 1"))
        .unwrap();
    wait_until_cleared(owner, "hook-lost");
    wait_until("the node has recovered", || check().status.success());
    wait_until("the VIP is served", || is_vip_served(client));
}

#[test]
fn a_veth_of_a_pod_and_the_node_veth_get_their_deleted_filters_back() {
    let (lab, manifests) = crate::support::scene::build_lab(topology_with_pods(1));
    let cgroup = lab.create_cgroup(crate::support::scene::NODE).unwrap();
    let args = [
        "--tc",
        "clsact",
        "--cgroup",
        cgroup.path().to_str().unwrap(),
    ];
    let scene = Scene::start_agent(lab, manifests, &args);
    let (node, veths) = (scene.node(), ["veth0", "naru-peer"]);
    let has_filter = |veth| {
        let filters = node.run_shell(&format!("tc filter show dev {veth} ingress"));
        filters.unwrap().contains("naru")
    };
    for veth in veths {
        assert!(has_filter(veth));
        node.run_shell(&format!("tc qdisc del dev {veth} clsact"))
            .unwrap();
    }
    wait_until("the filters are back", || veths.into_iter().all(has_filter));
}

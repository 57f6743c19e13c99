//! Tests the upgrades that change the hooks of an interface, with datagrams that nobody repeats.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use naru_lab::{AgentOptions, Lab, Protocol, UPLINK};
use naru_tests::naru_binary;

use crate::{
    Release,
    testbed::{UpgradeTestbed, pool_service, wait_for},
};

const NODE: &str = "nuc01";
/// The number of UDP flows. With round robin, each of the testbed's pods gets one.
const FLOWS: usize = 6;

/// Sends one datagram after the other to `vip` while `change` runs, and asserts that each is answered.
fn assert_no_datagram_is_lost(lab: &Lab, vip: SocketAddr, change: impl FnOnce()) {
    let open_socket = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(vip).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        socket
    };
    let sockets = lab
        .netns("client")
        .run_inside(|| [(); FLOWS].map(|()| open_socket()));
    let sockets = sockets.unwrap();
    let exchange = || {
        sockets
            .iter()
            .try_for_each(|socket| socket.send(b"?").map(drop))?;
        sockets
            .iter()
            .try_for_each(|socket| socket.recv(&mut [0; 128]).map(drop))
    };
    wait_for("the VIP answers", exchange);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let mut rounds = 0;
            while !is_done.load(Ordering::Relaxed) {
                exchange().unwrap_or_else(|error| panic!("round {rounds}: {error}"));
                rounds += 1;
            }
            rounds
        });
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
        is_done.store(true, Ordering::Relaxed);
        changed.unwrap();
        assert!(sender.join().unwrap() > 100);
    });
}

pub fn assert_generic_xdp_removed_without_loss(release: Release) {
    let services = [pool_service("udp").with_protocol(Protocol::Udp)];
    let testbed = UpgradeTestbed::new(&services);
    let lab = &testbed.lab;
    let has_generic_xdp = || {
        let link = lab.netns(NODE).run("ip", &["link", "show", UPLINK]);
        link.unwrap().contains("xdpgeneric")
    };
    let old = testbed.agent_options(&release.binary_path());
    let mut agent = lab.start_agent(NODE, old).unwrap();
    let vip = testbed.wait_for_targets(&agent, &services)[0].address;
    assert_eq!(has_generic_xdp(), release.uses_generic_xdp);
    assert_no_datagram_is_lost(lab, vip, || {
        agent
            .restart_with(testbed.agent_options(&naru_binary()))
            .unwrap();
    });
    assert!(!has_generic_xdp());
    lab.netns("client").run_ip_batch("neigh flush all").unwrap();
    testbed.wait_for_targets(&agent, &services);
}

pub fn assert_api_server_filters_replaced_without_loss(release: Release) {
    let lab = &UpgradeTestbed::new(&[]).lab;
    let (vip, pods) = ("192.168.56.10:6443", lab.topology().pods.iter());
    let backends: Vec<String> = pods
        .map(|pod| format!("{}:{}", pod.address, pod.port))
        .collect();
    let file = lab.dir().join("api.yaml");
    let service = format!("{{frontend: '{vip}/udp', backends: {backends:?}}}");
    fs::write(&file, format!("services: [{service}]")).unwrap();
    let options = |program: &Path| {
        let options = AgentOptions::new(program).args(["--node-name", NODE, "--api-server"]);
        options.arg("--config").arg(&file)
    };
    let has_filters = || {
        let show =
            format!("tc filter show dev {UPLINK} ingress; tc filter show dev {UPLINK} egress");
        lab.netns(NODE).run_shell(&show).unwrap().contains("naru")
    };
    let mut agent = lab
        .start_agent(NODE, options(&release.binary_path()))
        .unwrap();
    assert!(has_filters());
    assert_no_datagram_is_lost(lab, vip.parse().unwrap(), || {
        agent.restart_with(options(&naru_binary())).unwrap();
    });
    assert!(!has_filters());
    let status = agent.run_cli_json(&["status"]).unwrap();
    assert_eq!(status["attachments"][0]["tc"], "tcx");
}

#[test]
fn changing_between_clsact_and_tcx_loses_no_packet() {
    let services = [pool_service("udp").with_protocol(Protocol::Udp)];
    let testbed = UpgradeTestbed::new(&services);
    let options = |mechanism| {
        testbed
            .agent_options(&naru_binary())
            .args(["--tc", mechanism])
    };
    let mut agent = testbed.lab.start_agent(NODE, options("clsact")).unwrap();
    let vip = testbed.wait_for_targets(&agent, &services)[0].address;
    assert_no_datagram_is_lost(&testbed.lab, vip, || {
        for mechanism in ["tcx", "clsact"] {
            agent.restart_with(options(mechanism)).unwrap();
            let status = agent.run_cli_json(&["status"]).unwrap();
            assert_eq!(status["attachments"][0]["tc"], mechanism);
        }
    });
}

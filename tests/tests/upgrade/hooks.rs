//! Tests the replacement of the programs on an interface, with datagrams that nobody repeats.

use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use naru_lab::{Algorithm, Lab, Protocol};
use naru_tests::naru_binary;

use crate::{
    release_binary,
    testbed::{UpgradeTestbed, pool_service, wait_for, wait_until_equal},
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

#[test]
fn an_upgrade_loses_no_packet() {
    let services = [pool_service("udp").with_protocol(Protocol::Udp)];
    let testbed = UpgradeTestbed::new(&services);
    let lab = &testbed.lab;
    let old = testbed.agent_options(&release_binary());
    let mut agent = lab.start_agent(NODE, old).unwrap();
    let vip = testbed.wait_for_targets(&agent, &services)[0].address;
    assert_no_datagram_is_lost(lab, vip, || {
        agent
            .restart_with(testbed.agent_options(&naru_binary()))
            .unwrap();
    });
    lab.netns("client").run_ip_batch("neigh flush all").unwrap();
    testbed.wait_for_targets(&agent, &services);
}

#[test]
fn a_rollback_from_small_maps_loses_no_packet_and_frees_the_stages() {
    let services = [pool_service("udp").with_protocol(Protocol::Udp)];
    for mechanism in ["tcx", "clsact"] {
        let testbed = UpgradeTestbed::new(&services);
        let options = |binary: &Path| testbed.agent_options(binary).args(["--tc", mechanism]);
        let lab = &testbed.lab;
        let mut agent = lab.start_agent(NODE, options(&naru_binary())).unwrap();
        let vip = testbed.wait_for_targets(&agent, &services)[0].address;
        let stages = agent.pin_dir().join("v0");
        let count_pins = || stages.read_dir().unwrap().count();
        assert_ne!(count_pins(), 0);
        assert_no_datagram_is_lost(lab, vip, || {
            agent.restart_with(options(&release_binary())).unwrap();
            wait_until_equal("the stages are unpinned", &0, count_pins);
        });
        // The release must grow the maps for this table.
        let maglev = pool_service("maglev").with_algorithm(Algorithm::Maglev);
        testbed.add_service(&maglev);
        testbed.wait_for_targets(&agent, &[services[0].clone(), maglev]);
    }
}

#[test]
fn an_upgrade_removes_generic_xdp_and_loses_no_packet() {
    let services = [pool_service("udp").with_protocol(Protocol::Udp)];
    let testbed = UpgradeTestbed::new(&services);
    let options = |binary: &Path| testbed.agent_options(binary).args(["--attach", "generic"]);
    let lab = &testbed.lab;
    let has_xdp = || (lab.netns(NODE).run_shell("ip link").unwrap()).contains("xdp");
    let mut agent = lab.start_agent(NODE, options(&release_binary())).unwrap();
    let vip = testbed.wait_for_targets(&agent, &services)[0].address;
    assert!(has_xdp());
    assert_no_datagram_is_lost(lab, vip, || {
        agent.restart_with(options(&naru_binary())).unwrap();
    });
    assert!(!has_xdp());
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

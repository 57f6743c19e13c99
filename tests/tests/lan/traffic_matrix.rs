//! All kinds of traffic, in each of the surroundings that have broken balancers before.

use std::{
    io,
    net::UdpSocket,
    time::{Duration, Instant},
};

use naru_lab::{LoadOptions, Topology};
use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt::Ipv4RecvErr},
};

use crate::{
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, Scene, URL, VIP, assert_everyone, assert_in_turn, order, rows,
        text,
    },
};

/// Beyond any window, buffer or burst on the way.
const BODY: usize = 5_000_000;
/// What an agent is told to be as on kernels before 6.6.
const FILTERS: [&str; 2] = ["--tc", "clsact"];
const GENERIC: [&str; 2] = ["--attach", "generic"];

/// Round robin, kept connections, large bodies both ways, the client's address: over TCP
/// and UDP, to pods on the node and elsewhere.
fn carries_everything(scene: &Scene) {
    let pods = scene.pods();
    assert_in_turn(&order(scene.client().many(URL, 10).unwrap()), pods);
    assert_in_turn(&scene.ask_from(20_000..20_010), pods);

    let mut served = Vec::new();
    for _ in pods {
        let mut stream = scene.connect();
        let port = stream.local_addr().unwrap().port();
        let pod = probe::who(&mut stream).unwrap();
        for _ in 0..20 {
            let again = probe::who(&mut stream).unwrap();
            assert_eq!(again, pod, "a connection stays where it is");
        }
        let (_, seen) = probe::seen_as(&mut stream);
        if scene.pod(&pod).node == NODE {
            assert_eq!(seen, probe::at(CLIENT_ADDRESS, port), "the client's own");
        } else {
            assert_eq!(seen.ip(), scene.snat_address(), "the node's");
            assert!(seen.port() >= 1_024, "{seen}");
        }
        let began = Instant::now();
        assert_eq!(probe::assert_echoes([stream], BODY), [&*pod]);
        println!("{pod}: there and back in {:?}", began.elapsed());
        served.push(pod);
    }
    assert_everyone(&served, pods);
    let bad = "emit_failed too_big no_device no_route tuple_clash";
    for count in rows(&scene.status()["verdicts"]) {
        assert!(!bad.contains(text(count, "verdict")), "{count}");
    }
}

/// The class room, with what CNIs add to it.
fn past_a_cni() -> Topology {
    Topology::nuc().with_cni_masquerade()
}

/// What a status says of how the uplink is attached to.
fn attachment(scene: &Scene, field: &str) -> serde_json::Value {
    scene.status()["attachments"][0][field].clone()
}

#[test]
fn everything_is_carried_by_native_xdp() {
    let scene = Scene::new();
    assert_eq!(attachment(&scene, "native"), true);
    carries_everything(&scene);
}

#[test]
fn everything_is_carried_past_a_cni_with_masquerading_and_conntrack() {
    carries_everything(&Scene::with(past_a_cni(), &[]));
}

#[test]
fn everything_is_carried_by_generic_xdp() {
    let scene = Scene::with(Topology::nuc(), &GENERIC);
    assert_eq!(attachment(&scene, "native"), false);
    carries_everything(&scene);
}

#[test]
fn everything_is_carried_over_the_virtual_cables_of_containers() {
    let (lab, manifests) = scene::set_up(Topology::nuc());
    for machine in ["client", "nuc01", "nuc02", "nuc03"] {
        lab.like_a_container(machine).unwrap();
    }
    let scene = Scene::start(lab, manifests, &["--attach", "auto"]);
    assert_eq!(attachment(&scene, "native"), false);
    carries_everything(&scene);
}

#[test]
fn everything_is_carried_by_filters_as_on_kernels_before_6_6() {
    let scene = Scene::with(Topology::nuc(), &FILTERS);
    assert_eq!(attachment(&scene, "tc"), "clsact");
    carries_everything(&scene);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn everything_is_carried_by_filters_and_generic_xdp_past_a_cni() {
    let both = [FILTERS, GENERIC].concat();
    carries_everything(&Scene::with(past_a_cni(), &both));
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn everything_is_carried_by_generic_xdp_past_a_cni() {
    carries_everything(&Scene::with(past_a_cni(), &GENERIC));
}

#[test]
fn everything_is_carried_through_vxlan() {
    carries_everything(&Scene::with_vxlan(Topology::nuc()));
}

#[test]
fn everything_is_carried_through_vxlan_past_a_cni() {
    carries_everything(&Scene::with_vxlan(past_a_cni()));
}

#[test]
fn everything_is_carried_while_the_node_forgets_its_neighbours() {
    let scene = Scene::new();
    let load = scene.client().load(URL, LoadOptions::default());
    let node = scene.node().clone();
    let forgetting = scene.node().spawn(move || {
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            // Of one that is being asked for the kernel itself would tell the client that it is
            // unreachable.
            let known = "nud reachable nud stale nud delay";
            node.sh(&format!("ip neigh flush all {known}")).unwrap();
        }
    });
    let streams = scene.pods().iter().map(|_| scene.connect());
    probe::assert_echoes(streams, BODY);
    forgetting.join().unwrap().unwrap();
    let tally = load.stop().unwrap();
    assert_eq!(tally.failed, 0, "{:?}", tally.failures);
    assert!(tally.ok > 100, "{tally:?}");
    // XDP knew no neighbour; the same code one hook later had it found.
    assert!(scene.verdict("xdp", "left_to_tc") > 0);
    assert!(scene.verdict("tc-ingress", "forward_nat") > 0);
    assert!(scene.verdict("tc-ingress", "reply_nat") > 0);
    for verdict in ["too_big", "emit_failed", "no_route"] {
        assert_eq!(scene.verdict("tc-ingress", verdict), 0, "{verdict}");
    }
}

#[test]
fn a_packet_that_must_not_be_forwarded_any_more_is_reported_to_its_sender() {
    let scene = Scene::new();
    let ask = || -> io::Result<usize> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_ttl(1)?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        socket.connect(probe::at(VIP, 80))?;
        // Asynchronous errors of a datagram are reported where they are asked for.
        setsockopt(&socket, Ipv4RecvErr, &true)?;
        socket.send(b"who?")?;
        socket.recv(&mut [0; 64])
    };
    let error = scene.lab.node("client").enter(ask).unwrap().unwrap_err();
    let unreachable = Some(Errno::EHOSTUNREACH as i32);
    assert_eq!(error.raw_os_error(), unreachable, "{error}");
    assert_eq!(scene.verdict("xdp", "ttl_expired"), 1);
    // Nothing was begun for it: the first turn is still to come.
    assert_in_turn(&scene.ask_from(20_000..20_010), scene.pods());
}

//! All kinds of traffic, in each of the environments that are known to break load balancers.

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

use crate::support::{
    probe,
    scene::{
        self, CLIENT_ADDRESS, NATIVE_XDP_ARGS, NODE, Scene, URL, VIP, assert_round_robin,
        assert_same_pods, json_rows, responder_names, string_field,
    },
};

/// A body size in bytes that exceeds every TCP window, buffer and burst on the path.
const LARGE_BODY_SIZE: usize = 5_000_000;
/// Agent flags that attach TC with clsact filters, as on kernels before 6.6, which lack TCX.
const CLSACT_ARGS: [&str; 2] = ["--tc", "clsact"];

/// Asserts that traffic works to local and remote pods: round robin over TCP and UDP, keep-alive
/// connections, large bodies in both directions, and the source address that pods see.
pub fn assert_all_traffic_works(scene: &Scene) {
    let pods = scene.pods();
    assert_round_robin(
        &responder_names(scene.client().get_many(URL, 10).unwrap()),
        pods,
    );
    assert_round_robin(&scene.udp_responders(20_000..20_010), pods);

    let mut served = Vec::new();
    for _ in pods {
        let mut stream = scene.connect();
        let port = stream.local_addr().unwrap().port();
        let pod = probe::query_pod_name(&mut stream).unwrap();
        for _ in 0..20 {
            let again = probe::query_pod_name(&mut stream).unwrap();
            assert_eq!(again, pod, "a connection must keep its backend");
        }
        let (_, source) = probe::query_pod_and_source(&mut stream);
        if scene.pod(&pod).node == NODE {
            assert_eq!(
                source,
                probe::socket_addr(CLIENT_ADDRESS, port),
                "a local pod sees the client's address"
            );
        } else {
            assert_eq!(
                source.ip(),
                scene.snat_address(),
                "a remote pod sees the SNAT address"
            );
            assert!(source.port() >= 1_024, "{source}");
        }
        let began = Instant::now();
        assert_eq!(probe::assert_echoes([stream], LARGE_BODY_SIZE), [&*pod]);
        println!("{pod}: echoed in {:?}", began.elapsed());
        served.push(pod);
    }
    assert_same_pods(&served, pods);
    let error_verdicts = "emit_failed too_big no_device no_route tuple_clash";
    for count in json_rows(&scene.status()["verdicts"]) {
        assert!(
            !error_verdicts.contains(string_field(count, "verdict")),
            "{count}"
        );
    }
}

/// Returns the default topology with the masquerading and conntrack rules that CNI plugins install.
fn cni_topology() -> Topology {
    Topology::three_nodes_five_pods().with_cni_masquerade()
}

/// Returns one field of the uplink's attachment in `naru status`.
fn uplink_attachment_field(scene: &Scene, field: &str) -> serde_json::Value {
    scene.status()["attachments"][0][field].clone()
}

#[test]
fn tcp_and_udp_reach_local_and_remote_pods_with_native_xdp() {
    let scene = Scene::with_topology(cni_topology(), &NATIVE_XDP_ARGS);
    assert_eq!(uplink_attachment_field(&scene, "native"), true);
    assert_all_traffic_works(&scene);
}

#[test]
fn tcp_and_udp_reach_local_and_remote_pods_with_cni_masquerading_and_conntrack() {
    let scene = Scene::with_topology(cni_topology(), &[]);
    assert_eq!(uplink_attachment_field(&scene, "tc_only"), true);
    assert_all_traffic_works(&scene);
}

#[test]
fn tcp_and_udp_reach_all_pods_over_veth_with_segmentation_and_checksum_offload() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    for machine in ["client", "nuc01", "nuc02", "nuc03"] {
        lab.enable_veth_offloads(machine).unwrap();
    }
    let scene = Scene::start_agent(lab, manifests, &[]);
    assert_eq!(uplink_attachment_field(&scene, "native"), false);
    assert_all_traffic_works(&scene);
}

#[test]
fn tcp_and_udp_reach_all_pods_with_clsact_filters_as_on_kernels_before_6_6() {
    let scene = Scene::with_topology(Topology::three_nodes_five_pods(), &CLSACT_ARGS);
    assert_eq!(uplink_attachment_field(&scene, "tc"), "clsact");
    assert_all_traffic_works(&scene);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn tcp_and_udp_reach_all_pods_with_clsact_filters_and_cni_masquerading() {
    assert_all_traffic_works(&Scene::with_topology(cni_topology(), &CLSACT_ARGS));
}

#[test]
fn tcp_and_udp_reach_pods_behind_vxlan() {
    assert_all_traffic_works(&Scene::with_vxlan(cni_topology()));
}

#[test]
fn tcp_and_udp_reach_all_pods_with_native_xdp_vxlan_and_cni_masquerading() {
    let scene = Scene::with_topology(cni_topology().with_vxlan(), &NATIVE_XDP_ARGS);
    assert_all_traffic_works(&scene);
}

#[test]
fn no_request_is_lost_while_the_neighbour_table_is_flushed_repeatedly() {
    let scene = Scene::with_native_xdp();
    let load = scene.client().start_load(URL, LoadOptions::default());
    let node = scene.node().clone();
    let flusher = scene.node().spawn_thread(move || {
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            // Spare entries that are being resolved: flushing those makes the kernel itself send
            // ICMP unreachable to the client.
            let resolved_states = "nud reachable nud stale nud delay";
            node.run_shell(&format!("ip neigh flush all {resolved_states}"))
                .unwrap();
        }
    });
    let streams = scene.pods().iter().map(|_| scene.connect());
    probe::assert_echoes(streams, LARGE_BODY_SIZE);
    flusher.join().unwrap().unwrap();
    let tally = load.stop().unwrap();
    assert_eq!(tally.failed, 0, "{:?}", tally.failures);
    assert!(tally.succeeded > 100, "{tally:?}");
    // XDP found no neighbour entry and passed the packets to TC, where the kernel resolved the next
    // hop.
    assert!(scene.verdict_count("xdp", "left_to_tc") > 0);
    assert!(scene.verdict_count("tc-ingress", "forward_nat") > 0);
    assert!(scene.verdict_count("tc-ingress", "reply_nat") > 0);
    for verdict in ["too_big", "emit_failed", "no_route"] {
        assert_eq!(scene.verdict_count("tc-ingress", verdict), 0, "{verdict}");
    }
}

#[test]
fn a_packet_whose_ttl_expires_gets_an_icmp_error_and_creates_no_flow() {
    let scene = Scene::new();
    let ask = || -> io::Result<usize> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_ttl(1)?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        socket.connect(probe::socket_addr(VIP, 80))?;
        // A UDP socket reports ICMP Time Exceeded only with `IP_RECVERR`.
        setsockopt(&socket, Ipv4RecvErr, &true)?;
        socket.send(b"who?")?;
        socket.recv(&mut [0; 64])
    };
    let error = scene
        .lab
        .netns("client")
        .run_inside(ask)
        .unwrap()
        .unwrap_err();
    let unreachable = Some(Errno::EHOSTUNREACH as i32);
    assert_eq!(error.raw_os_error(), unreachable, "{error}");
    assert_eq!(scene.verdict_count("tc-ingress", "ttl_expired"), 1);
    // The packet created no flow, so round robin still makes two full cycles.
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());
}

//! Endpoints that die or are removed.

use std::{
    io::{ErrorKind, Write},
    net::TcpStream,
    thread::sleep,
    time::Duration,
};

use naru_lab::{Endpoint, ServiceSpec};

use crate::support::{
    capture::Capture,
    probe,
    scene::{
        self, CLIENT_ADDRESS, Scene, TCP_SERVICE, VIP, assert_connections_alive, find_row,
        string_field, wait_until,
    },
};

/// A Gateway on 192.168.56.12, whose route refers to the Service `BACKEND`.
const GATEWAY: &str = "apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan}
spec: {addresses: [192.168.56.11-192.168.56.13]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: naru}
spec: {controllerName: naru.dev/naru}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: naru
  addresses: [{value: 192.168.56.12}]
  listeners: [{name: web, protocol: TCP, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: web}
spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: BACKEND, port: 80}]}]}
---
";

/// Opens connections to the VIP until one reaches `pod`, and returns that connection.
fn connect_to_pod(scene: &Scene, pod: &str) -> TcpStream {
    let connect = |_| {
        let mut stream = scene.connect();
        (probe::query_pod_name(&mut stream).unwrap() == pod).then_some(stream)
    };
    let found = (0..100).find_map(connect);
    found.expect("round robin reaches every pod")
}

/// Asserts that a request on the connection is answered by a TCP reset.
fn assert_reset(stream: &mut TcpStream) {
    let request = b"GET / HTTP/1.1\r\nHost: test\r\n\r\n";
    stream.write_all(request).unwrap();
    let kind = probe::expect_failure(|| probe::query_pod_name(stream));
    assert_eq!(kind, ErrorKind::ConnectionReset);
}

#[test]
fn a_removed_dead_pod_gets_no_requests_and_connections_to_other_pods_survive() {
    let scene = Scene::new();
    let open = scene.hold_connections(2 * scene.pods().len());
    let mut gone = Vec::new();
    for (local, gateway) in [(true, "10.244.1.1"), (false, "10.244.2.1")] {
        let victim = scene.first_pod(local).name;
        let pod = scene.lab.pod(&victim);
        pod.kill().unwrap();
        wait_until("the connections of the killed pod end", || {
            let open = open.snapshot();
            let mut victim_connections = open.iter().filter(|connection| connection.pod == victim);
            victim_connections.all(|connection| connection.close_reason.is_some())
        });
        pod.start().unwrap();
        // Also test a connection whose pod disappears silently, without sending FIN or RST.
        let mut cut_off = connect_to_pod(&scene, &victim);
        pod.namespace().run_ip_batch("link set eth0 down").unwrap();
        scene.set_endpoints(scene.pods().iter().filter(|pod| pod.name != victim));

        assert!(!scene.count_responses(100).contains_key(&victim));
        assert!(!scene.udp_responders(20_000..20_100).contains(&victim));
        assert_reset(&mut cut_off);
        gone.push(victim);
        assert_connections_alive(&open, &gone);
        let restore_link = format!("link set eth0 up\nroute add default via {gateway}\n");
        pod.namespace().run_ip_batch(&restore_link).unwrap();
        scene.set_endpoints(scene.pods());
    }
}

#[test]
fn a_service_without_endpoints_rejects_clients_immediately_and_other_vip_ports_drop_packets() {
    let scene = Scene::new();
    let (client, vip) = (scene.lab.netns("client"), probe::socket_addr(VIP, 80));
    // Resolve the VIP first. Without endpoints it is no longer announced, so only clients that have
    // cached the node's MAC address get a rejection.
    let pod_responds = || probe::query_udp(client, 0, vip).is_ok();
    wait_until("the client has resolved the VIP", pod_responds);
    scene.set_endpoints::<Endpoint>([]);
    assert!(scene.announced_vips().is_empty());
    let refusals = || {
        ["refused_reset", "refused_unreachable"]
            .map(|verdict| scene.verdict_count("tc-ingress", verdict))
    };
    let before = refusals();
    let assert_refused = |attempt: &dyn Fn() -> std::io::Result<()>| {
        let kinds = [(); 3].map(|()| probe::expect_failure(attempt));
        assert_eq!(kinds, [ErrorKind::ConnectionRefused; 3]);
    };
    let capture = Capture::start(client);
    assert_refused(&|| probe::connect(client, 0, vip).map(drop));
    assert_refused(&|| probe::query_udp(client, 0, vip).map(drop));
    assert_eq!(refusals(), before.map(|count| count + 3));
    for packet in capture.into_ipv4_packets() {
        let involves_vip = [*packet.src.ip(), *packet.dst.ip()].contains(&VIP);
        assert!(packet.checksums_valid && involves_vip, "{packet:?}");
    }

    // Packets to any other port get no response. Each is counted exactly once, which shows that
    // none loops.
    let capture = Capture::start(client);
    let timeout = Duration::from_millis(500);
    let other_port = probe::socket_addr(VIP, 81);
    let kind =
        probe::expect_failure(|| probe::connect_with_timeout(client, 0, other_port, timeout));
    assert_eq!(kind, ErrorKind::TimedOut);
    let ask = || probe::query_udp_in_current_netns(0, other_port, timeout);
    let kind = probe::expect_failure(|| client.run_inside(ask).unwrap());
    assert_eq!(kind, ErrorKind::WouldBlock);
    let packets = capture.into_ipv4_packets();
    let is_from_client =
        |packet: &crate::support::capture::Ipv4Packet| *packet.src.ip() == CLIENT_ADDRESS;
    assert!(packets.iter().all(is_from_client), "{packets:?}");
    assert_eq!(
        scene.verdict_count("tc-ingress", "vip_port"),
        packets.len() as u64
    );

    // The Service works again once it has endpoints.
    scene.set_endpoints(scene.pods());
    wait_until("a pod responds", pod_responds);
}

#[test]
fn a_pod_keeps_its_connections_when_a_route_drops_it_but_not_when_its_slice_does() {
    let scene = Scene::with_topology(scene::topology_with_pods(2), &[]);
    let (blue, green) = (scene.first_pod(true), scene.first_pod(false));
    let green_service = ServiceSpec::new("green", [192, 168, 56, 13].into(), 80, 3000);
    scene.set_endpoints([&blue]);
    scene
        .manifests
        .write_endpoints(&green_service, [&green])
        .unwrap();
    let switch_and_connect = |service: &str, pod: &str| {
        let objects = GATEWAY.replace("BACKEND", service) + &green_service.to_yaml();
        scene.manifests.write_file("edge.yaml", &objects).unwrap();
        wait_until("the route's pod answers", || {
            let answer = scene.client().get("http://192.168.56.12/");
            answer.is_ok_and(|answer| answer.pod == pod)
        });
        probe::connect(
            scene.lab.netns("client"),
            0,
            ([192, 168, 56, 12], 80).into(),
        )
        .unwrap()
    };
    let mut to_blue = switch_and_connect("nest-server", &blue.name);
    let mut to_green = switch_and_connect("green", &green.name);

    scene
        .manifests
        .write_endpoints(&green_service, Vec::<Endpoint>::new())
        .unwrap();
    wait_until("the removed pod's connection is reset", || {
        let answer = probe::query_pod_name(&mut to_green);
        answer.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset)
    });
    assert_eq!(probe::query_pod_name(&mut to_blue).unwrap(), blue.name);
}

#[test]
fn a_connection_to_a_removed_pod_is_reset_and_never_reaches_a_new_pod_with_the_same_backend_index()
{
    let scene = Scene::with_topology(scene::topology_with_pods(2), &[]);
    let (first, next) = (scene.first_pod(true), scene.first_pod(false));
    scene.set_endpoints([&first]);
    let id = || -> (u32, u32) {
        let backends = scene.cli_json("backends");
        let id = string_field(find_row(&backends, "service", TCP_SERVICE), "id");
        let (index, generation) = id.split_once('.').unwrap();
        (index.parse().unwrap(), generation.parse().unwrap())
    };
    let (index, generation) = id();
    let mut old = connect_to_pod(&scene, &first.name);
    scene.set_endpoints::<Endpoint>([]);
    // Wait for the quarantine period, after which a freed backend index can be reused.
    sleep(Duration::from_millis(2100));
    let capture = Capture::start(scene.lab.netns(&next.name));
    scene.set_endpoints([&next]);
    assert_eq!(id(), (index, generation + 1), "the backend index is reused");

    assert_reset(&mut old);
    let refused = scene.verdict_count("tc-ingress", "refused_reset");
    assert_eq!(refused, 1, "Naru must send the reset, not a pod");
    let packets = capture.into_ipv4_packets();
    assert!(packets.is_empty(), "{packets:?}");
}

//! Cluster IPs, which are reachable only from the node and its pods, and the effect of
//! the internal and external traffic policies on those clients.

use std::{io::ErrorKind, net::Ipv4Addr, time::Duration};

use naru_lab::{Endpoint, ServiceSpec};
use serde_json::{Value, json};

use crate::support::{
    cgroup::CgroupScene,
    finding_queries::wait_for_own_finding,
    probe,
    scene::{
        CLIENT_ADDRESS, NODE_ADDRESS, NetNs, Scene, TCP_SERVICE, URL, VIP, assert_round_robin,
        assert_same_pods, find_row, json_rows, wait_until,
    },
};

const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);
const NODE_PORT: u16 = 30_080;

/// Sets the cluster IP, the node port and one more spec field on both Services, and waits until the
/// change is applied.
fn set_cluster_ip(scene: &Scene, field: &str, value: &str) {
    let modify = |service: ServiceSpec| {
        let service = service.with_spec_field("clusterIP", &CLUSTER_IP.to_string());
        service
            .with_spec_field(field, value)
            .with_node_port(NODE_PORT)
    };
    let policy = |name: &str| if name == field { value } else { "Cluster" };
    scene.update_services(modify, |row| {
        row["node_port"] == NODE_PORT
            && row["internal_policy"] == policy("internalTrafficPolicy")
            && row["external_policy"] == policy("externalTrafficPolicy")
    });
}

/// Asserts that both a TCP connection and a UDP datagram to port 80 are refused within a second.
fn assert_refused(fixture: &CgroupScene, machine: &NetNs, address: Ipv4Addr) {
    let program = format!(
        "import socket, errno, time
for kind in [socket.SOCK_STREAM, socket.SOCK_DGRAM]:
    s = socket.socket(socket.AF_INET, kind); s.settimeout(3); began = time.time()
    try: s.connect((\"{address}\", 80)); s.send(b\"who?\"); s.recv(99)
    except OSError as error: print(errno.errorcode[error.errno], time.time() - began < 1)"
    );
    assert_eq!(
        fixture.run_python(machine, &program),
        ["ECONNREFUSED True"; 2]
    );
}

#[test]
fn a_cluster_ip_is_reachable_from_the_node_and_its_pods_but_not_from_the_lan() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    set_cluster_ip(scene, "sessionAffinity", "None");
    let url = format!("http://{CLUSTER_IP}/");
    for machine in &fixture.node_and_pod() {
        assert_round_robin(&fixture.curl_ten_times(machine, &url), scene.pods());
        assert_same_pods(&fixture.responding_pods(machine, CLUSTER_IP), scene.pods());
    }
    // The node port is reachable on the node's loopback address, but not on a pod's.
    let [node, pod] = &fixture.node_and_pod();
    let local = format!("http://127.0.0.1:{NODE_PORT}/");
    assert_round_robin(&fixture.curl_ten_times(node, &local), scene.pods());
    fixture
        .run_shell(pod, &format!("curl -sS --max-time 1 {local}"))
        .unwrap_err();
    let program = format!(
        "import socket; s = socket.create_connection((\"{CLUSTER_IP}\", 80)); print(*s.getpeername())"
    );
    let peer_name = fixture.run_python(scene.node(), &program);
    assert_eq!(peer_name, [format!("{CLUSTER_IP} 80")]);

    // A LAN host that routes the cluster IP through the node is not served.
    let client = scene.lab.netns("client");
    let route = format!("route add 10.96.0.0/16 via {NODE_ADDRESS}");
    client.run_ip_batch(&route).unwrap();
    let before = scene.verdict_count("tc-ingress", "not_ours");
    let frontend = probe::socket_addr(CLUSTER_IP, 80);
    let timeout = Duration::from_millis(500);
    probe::expect_failure(|| probe::connect_with_timeout(client, 0, frontend, timeout));
    assert!(scene.verdict_count("tc-ingress", "not_ours") > before);
    let flows = scene.cli_json("flows").to_string();
    assert!(!flows.contains(&format!("\"{CLIENT_ADDRESS}:")), "{flows}");

    let listed = format!("{CLUSTER_IP}:80/tcp");
    let services = scene.cli_json("services");
    assert_eq!(
        find_row(&services, "name", TCP_SERVICE)["internal"],
        json!([listed])
    );
    let table = scene.cli_text("services");
    assert!(table.contains(&format!("{listed} (internal)")), "{table}");
    assert_eq!(scene.announced_vips(), [VIP.to_string()]);

    // The cluster IP still works after an agent restart.
    scene.agent.restart().unwrap();
    assert_round_robin(&fixture.curl_ten_times(scene.node(), &url), scene.pods());
}

#[test]
fn a_cluster_ip_without_endpoints_is_a_warning_until_a_client_tries_it() {
    let fixture = CgroupScene::new();
    let (agent, manifests) = (&fixture.scene.agent, &fixture.scene.manifests);
    let manifest = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: idle}},
          spec: {{clusterIP: {CLUSTER_IP}, ports: [{{name: tcp, port: 80}}, {{name: udp, port: 80, protocol: UDP}}]}}}}"
    );
    manifests.write_file("idle.yaml", &manifest).unwrap();
    let ports = ["default/idle:tcp", "default/idle:udp"];
    for port in ports {
        wait_for_own_finding(agent, "no-backend", "warning", port);
    }
    agent.run_cli(&["status", "--check"]).unwrap();
    assert_refused(&fixture, fixture.scene.node(), CLUSTER_IP);
    for port in ports {
        wait_for_own_finding(agent, "no-backend", "trouble", port);
    }
}

#[test]
fn a_service_with_only_a_cluster_ip_serves_port_53_over_udp_and_tcp() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    let endpoint = |address| format!("  - {{addresses: [{address}]}}\n");
    let endpoints = scene.pods().iter().map(|pod| endpoint(pod.address));
    let manifest = format!(
        "apiVersion: v1
kind: Service
metadata: {{name: kube-dns, namespace: kube-system}}
spec:
  clusterIP: 10.96.0.10
  clusterIPs: [10.96.0.10]
  ports:
  - {{name: dns, port: 53, protocol: UDP, targetPort: 3000}}
  - {{name: dns-tcp, port: 53, protocol: TCP, targetPort: 3000}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: kube-dns-1
  namespace: kube-system
  labels: {{kubernetes.io/service-name: kube-dns}}
addressType: IPv4
ports: [{{name: dns, port: 3000, protocol: UDP}}, {{name: dns-tcp, port: 3000, protocol: TCP}}]
endpoints:
{}",
        endpoints.collect::<String>()
    );
    scene.manifests.write_file("dns.yaml", &manifest).unwrap();
    wait_until("the Service is applied", || {
        json_rows(&scene.cli_json("services")).len() == 4
    });
    let [_, pod] = fixture.node_and_pod();
    assert_round_robin(
        &fixture.curl_ten_times(&pod, "http://10.96.0.10:53/"),
        scene.pods(),
    );
    let program = "import socket
for n in range(10):
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3)
    s.connect((\"10.96.0.10\", 53)); s.send(b\"who?\"); print(s.recv(99).decode())";
    assert_round_robin(&fixture.run_python(&pod, program), scene.pods());
}

#[test]
fn internal_traffic_policy_local_restricts_a_cluster_ip_to_local_pods() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    set_cluster_ip(scene, "internalTrafficPolicy", "Local");
    let (local_pods, remote_pods) = (scene.pods_by_locality(true), scene.pods_by_locality(false));
    let machines = fixture.node_and_pod();
    for machine in &machines {
        assert_same_pods(&fixture.responding_pods(machine, CLUSTER_IP), &local_pods);
        // The policy applies only to cluster IPs, not to the VIP or the node port.
        for url in [URL, &format!("http://{NODE_ADDRESS}:{NODE_PORT}/")] {
            assert_same_pods(&fixture.curl_ten_times(machine, url), scene.pods());
        }
    }
    assert_same_pods(&scene.tcp_responders(20_000..20_010), scene.pods());

    // A terminating endpoint that still serves is used as a last resort. Without any local
    // endpoint, packets are dropped, as by kube-proxy.
    let [node, pod] = &machines;
    let terminating = Endpoint::from(&local_pods[0]).into_terminating();
    scene.set_endpoints(remote_pods.iter().map(Endpoint::from).chain([terminating]));
    assert_same_pods(&fixture.responding_pods(node, CLUSTER_IP), &local_pods[..1]);
    scene.set_endpoints(&remote_pods);
    let curl = format!("curl -sS --max-time 1 http://{CLUSTER_IP}/");
    for machine in &machines {
        let error = fixture.run_shell(machine, &curl).unwrap_err().to_string();
        assert!(error.contains("exit status: 28"), "{error}");
    }
    assert_same_pods(&fixture.responding_pods(pod, VIP), &remote_pods);
    scene.set_endpoints(scene.pods());
    assert_same_pods(&fixture.responding_pods(pod, CLUSTER_IP), &local_pods);
}

#[test]
fn external_traffic_policy_local_does_not_apply_to_clients_on_the_node_or_in_its_pods() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    set_cluster_ip(scene, "externalTrafficPolicy", "Local");
    let (local_pods, remote_pods) = (scene.pods_by_locality(true), scene.pods_by_locality(false));
    assert_same_pods(&scene.tcp_responders(20_000..20_010), &local_pods);
    let machines = fixture.node_and_pod();
    for machine in &machines {
        for address in [VIP, CLUSTER_IP] {
            assert_same_pods(&fixture.responding_pods(machine, address), scene.pods());
        }
    }

    // The Service has two slot tables: one for clients on the node and one for external packets.
    let services = scene.cli_json("services");
    let count = |row: &Value, field| json_rows(&row[field]).len();
    let listed = json_rows(&services)
        .iter()
        .filter(|row| row["name"] == TCP_SERVICE);
    let listed = listed.map(|row| {
        (
            count(row, "frontends") > 0,
            count(row, "internal") > 1,
            &row["backends"],
        )
    });
    let expected = [(false, true, &json!(5)), (true, false, &json!(2))];
    assert_eq!(listed.collect::<Vec<_>>(), expected);

    // Without a local pod the node drops external packets, but still serves its own sockets and
    // pods.
    scene.set_endpoints(&remote_pods);
    let client = scene.lab.netns("client");
    let port = probe::socket_addr(NODE_ADDRESS, NODE_PORT);
    let kind = probe::expect_failure(|| probe::connect(client, 0, port));
    assert_eq!(kind, ErrorKind::TimedOut);
    for machine in &machines {
        for address in [VIP, CLUSTER_IP] {
            assert_same_pods(&fixture.responding_pods(machine, address), &remote_pods);
        }
        let url = format!("http://{port}/");
        assert_same_pods(&fixture.curl_ten_times(machine, &url), &remote_pods);
    }
    scene.set_endpoints::<Endpoint>([]);
    for address in [VIP, CLUSTER_IP] {
        assert_refused(&fixture, &machines[1], address);
    }
}

#[test]
fn session_affinity_of_a_client_on_the_node_spans_the_cluster_ip_and_the_vip() {
    let fixture = CgroupScene::new();
    set_cluster_ip(&fixture.scene, "sessionAffinity", "ClientIP");
    let cluster_ip = format!("http://{CLUSTER_IP}/");
    let urls = [&cluster_ip, URL, &cluster_ip];
    let mut pods = urls
        .map(|url| fixture.curl_ten_times(fixture.scene.node(), url))
        .concat();
    pods.dedup();
    assert_eq!(pods.len(), 1, "one client, one pod: {pods:?}");
}

#[test]
fn an_ipv6_cluster_ip_is_translated_at_the_socket() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    let manifest = "
apiVersion: v1
kind: Service
metadata: {name: six}
spec: {clusterIPs: ['fd00:96::80'], ipFamilies: [IPv6], ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: six-1, labels: {kubernetes.io/service-name: six}}
addressType: IPv6
ports: [{port: 8080}]
endpoints: [{addresses: ['fd00:1::80'], nodeName: nuc01}]
";
    // The route lets the socket select a source address. No interface has the cluster IP itself.
    let lines = "address add fd00:1::80/128 dev lo nodad\nroute add fd00:96::/64 dev lo\n";
    scene.node().run_ip_batch(lines).unwrap();
    scene.manifests.write_file("six.yaml", manifest).unwrap();
    wait_until("the Service is applied", || {
        json_rows(&scene.cli_json("services")).len() == 3
    });
    let program = "import socket
to, at = (\"fd00:96::80\", 80), (\"fd00:1::80\", 8080)
tcp = socket.create_server(at, family=socket.AF_INET6)
s = socket.create_connection(to, timeout=3)
there, peer = tcp.accept()
print(s.getpeername()[:2] == to, there.getsockname()[:2] == at)
try: socket.create_connection((to[0], 81), timeout=1)
except OSError: print(\"another port is not served\")";
    let output = fixture.run_python(scene.node(), program);
    assert_eq!(output, ["True True", "another port is not served"]);
}

#[test]
fn cluster_ips_are_not_served_unless_the_agent_is_started_with_the_cgroup_flag() {
    let scene = Scene::new();
    let modify = |service: ServiceSpec| {
        service
            .with_spec_field("clusterIP", "10.96.0.80")
            .with_node_port(NODE_PORT)
    };
    scene.update_services(modify, |row| row["node_port"] == NODE_PORT);
    let services = scene.cli_json("services");
    let mut all = json_rows(&services).iter();
    assert!(all.all(|row| row["internal"] == json!([])), "{services}");
}

//! Clients on the node and in its pods connect to the VIP.

use naru_lab::Endpoint;

use crate::support::{
    cgroup::CgroupScene,
    scene::{
        NODE_ADDRESS, URL, VIP, assert_round_robin, assert_same_pods, json_rows, string_field,
    },
};

#[test]
fn the_node_and_its_pods_reach_the_vip_round_robin_including_hairpin_connections() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    // The client pod is one of the five backends, so every fifth connection goes to itself.
    for machine in &fixture.node_and_pod() {
        assert_round_robin(&fixture.curl_ten_times(machine, URL), scene.pods());
    }
    // An IPv6 socket reaches the VIP through its IPv4-mapped address.
    let mapped = format!("http://[::ffff:{VIP}]/");
    assert_same_pods(&fixture.curl_ten_times(scene.node(), &mapped), scene.pods());
    // Processes outside the cgroup are not served.
    let outside = scene
        .node()
        .run_shell(&format!("curl -sS --max-time 1 {URL}"));
    assert!(outside.is_err(), "{outside:?}");
}

#[test]
fn source_ranges_also_apply_to_clients_on_the_node_and_in_its_pods() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    let [node, pod] = &fixture.node_and_pod();
    let set_source_ranges = |ranges: &str| {
        let field = "loadBalancerSourceRanges";
        let count = ranges.split(',').count();
        scene.update_services(
            |service| service.with_spec_field(field, &format!("[{ranges}]")),
            |row| json_rows(&row["source_ranges"]).len() == count,
        );
    };
    let curl = format!("curl -sS --max-time 1 {URL}");
    let datagram = format!(
        "python3 -c 'import socket; u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); \
         u.settimeout(1); u.sendto(b\"who?\", (\"{VIP}\", 80)); u.recvfrom(99)'"
    );
    set_source_ranges("192.168.56.1/32");
    for client in [node, pod] {
        fixture.run_shell(client, &curl).unwrap_err();
        fixture.run_shell(client, &datagram).unwrap_err();
    }
    scene.count_responses(3);
    set_source_ranges(&format!(
        "192.168.56.1/32, {}/32",
        scene.first_pod(true).address
    ));
    fixture.run_shell(pod, &curl).unwrap();
    fixture.run_shell(pod, &datagram).unwrap();
    fixture.run_shell(node, &curl).unwrap_err();
    // The node is judged by its address on the LAN, not by that on the way to a pod.
    set_source_ranges(&format!("{NODE_ADDRESS}/32"));
    assert_same_pods(&fixture.responding_pods(node, VIP), scene.pods());
    fixture.run_shell(pod, &curl).unwrap_err();
}

#[test]
fn getpeername_and_recvfrom_report_the_vip_instead_of_the_pod_address() {
    let fixture = CgroupScene::new();
    let program = format!(
        "import socket
to = (\"{VIP}\", 80)
print(*socket.create_connection(to).getpeername())
def datagrams():
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3); return s
u = datagrams()
names = set()
for _ in range(4):
    u.sendto(b\"who?\", to); data, peer = u.recvfrom(99)
    names.add(data); print(*peer)
print(len(names))
c = datagrams(); c.connect(to); c.send(b\"who?\"); print(c.recvfrom(99)[1][0])"
    );
    let frontend = format!("{VIP} 80");
    let mut expected = vec![frontend; 5];
    // All datagrams of one socket go to the same pod.
    expected.extend(["1".to_owned(), VIP.to_string()]);
    assert_eq!(fixture.run_python(fixture.scene.node(), &program), expected);
}

#[test]
fn socket_load_balancing_works_while_the_agent_is_down_and_refuses_connections_without_backends() {
    let mut fixture = CgroupScene::new();
    let node = fixture.scene.node().clone();
    let curl = format!("curl -sS --max-time 3 {URL}");
    fixture.scene.agent.kill().unwrap();
    fixture.run_shell(&node, &curl).unwrap();
    fixture.scene.agent.restart().unwrap();
    fixture.run_shell(&node, &curl).unwrap();
    fixture.scene.set_endpoints::<Endpoint>([]);
    // curl exits with 7 (could not connect) immediately. Without the refusal it would time out.
    let refused = fixture.run_shell(&node, &curl).unwrap_err().to_string();
    assert!(refused.contains("exit status: 7"), "{refused}");
    fixture.scene.set_endpoints(fixture.scene.pods());
    fixture.run_shell(&node, &curl).unwrap();
    let status = fixture.scene.status();
    let path = fixture.cgroup.path().display().to_string();
    assert_eq!(string_field(&status, "cgroup"), path);

    // Both a restart without `--cgroup` and `naru detach` remove the socket hooks.
    fixture.scene.restart_agent_with(&[]);
    assert!(fixture.run_shell(&node, &curl).is_err());
    fixture.scene.restart_agent_with(&["--cgroup", &path]);
    fixture.run_shell(&node, &curl).unwrap();
    fixture.scene.agent.detach().unwrap();
    assert!(fixture.run_shell(&node, &curl).is_err());
}

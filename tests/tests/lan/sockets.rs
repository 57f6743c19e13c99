//! Socket-level load balancing: clients on the node and in its pods connect to the VIP.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use naru_lab::Endpoint;

use crate::{
    cgroup::CgroupScene,
    scene::{
        NODE, URL, VIP, assert_round_robin, assert_same_pods, json_rows, string_field, wait_until,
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
    set_source_ranges("0.0.0.0/0");
    fixture.run_shell(node, &curl).unwrap();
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
    let began = Instant::now();
    let refused = fixture.run_shell(&node, &curl).unwrap_err().to_string();
    assert!(refused.contains("exit status: 7"), "{refused}");
    assert!(began.elapsed() < Duration::from_secs(1));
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

/// Returns a Python program that connects one UDP socket to the VIP and another directly to the
/// responding pod. The program writes that pod's name to `file`, and then prints what happens to
/// both sockets.
fn connected_udp_script(file: &Path, pods: &str) -> String {
    format!(
        "import errno, socket, time
pods = {{{pods}}}
def to(at, port):
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3)
    s.connect((at, port)); return s
def ask(s):
    s.send(b\"who?\"); return s.recv(99).decode()
by_vip = to(\"{VIP}\", 80); first = ask(by_vip)
direct = to(pods[first], 3000); assert ask(direct) == first
with open(\"{}\", \"w\") as file: file.write(first)
end = time.time() + 15
try:
    while time.time() < end:
        assert ask(by_vip) == first
        time.sleep(0.05)
    print(\"nothing happens\")
except OSError as error: print(errno.errorcode[error.errno])
print(ask(to(\"{VIP}\", 80)) == first, ask(direct) == first)",
        file.display()
    )
}

#[test]
fn removing_a_backend_destroys_only_the_udp_sockets_connected_to_it_through_the_vip() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    let pods = scene.pods().iter();
    let pods = pods.map(|pod| format!("\"{}\": \"{}\",", pod.name, pod.address));
    let pods: String = pods.collect();
    for (machine, name) in fixture.node_and_pod().iter().zip([NODE, "pod"]) {
        scene.set_endpoints(scene.pods());
        let file = scene.lab.dir().join(format!("connected-{name}"));
        let program = connected_udp_script(&file, &pods);
        let output = thread::scope(|scope| {
            let client = scope.spawn(|| fixture.run_python(machine, &program));
            wait_until("the client is connected", || {
                fs::read(&file).is_ok_and(|content| !content.is_empty())
            });
            let pod = fs::read_to_string(&file).unwrap();
            // The removed pod keeps running and still answers direct queries.
            scene.set_endpoints(
                scene
                    .pods()
                    .iter()
                    .filter(|candidate| candidate.name != pod),
            );
            client.join().unwrap()
        });
        // A destroyed socket fails with ECONNABORTED while receiving, or with EDESTADDRREQ when
        // sending.
        let errors = ["ECONNABORTED", "EDESTADDRREQ"];
        assert!(errors.contains(&&*output[0]), "{output:?}");
        // A new socket to the VIP reaches another pod, while the direct socket still reaches the
        // same pod.
        assert_eq!(output[1], "False True");
    }
}

#[test]
fn a_udp_socket_gets_econnrefused_without_backends_and_is_destroyed_when_they_return() {
    let fixture = CgroupScene::new();
    let scene = &fixture.scene;
    let file = scene.lab.dir().join("refused");
    // As with kube-proxy, `connect` succeeds and each datagram is then refused.
    let program = format!(
        "import errno, socket, time
to = (\"{VIP}\", 80)
def ask():
    s.send(b\"who?\"); return s.recv(99).decode()
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3)
s.connect(to); print(*s.getpeername())
for _ in range(2):
    try: ask()
    except OSError as error: print(errno.errorcode[error.errno])
open(\"{}\", \"w\").write(\"refused\")
end = time.time() + 15
while time.time() < end:
    try: ask()
    except OSError as error:
        if error.errno != errno.ECONNREFUSED: print(errno.errorcode[error.errno]); break
    time.sleep(0.05)
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3)
s.connect(to); print(ask())",
        file.display()
    );
    for machine in &fixture.node_and_pod() {
        scene.set_endpoints::<Endpoint>([]);
        let output = thread::scope(|scope| {
            let client = scope.spawn(|| fixture.run_python(machine, &program));
            wait_until("the datagrams are refused", || file.exists());
            scene.set_endpoints(scene.pods());
            client.join().unwrap()
        });
        fs::remove_file(&file).unwrap();
        let refused = [&*format!("{VIP} 80"), "ECONNREFUSED", "ECONNREFUSED"];
        assert_eq!(output[..3], refused);
        let errors = ["ECONNABORTED", "EDESTADDRREQ"];
        assert!(errors.contains(&&*output[3]), "{output:?}");
        assert!(output[4].starts_with("nest-server"), "{output:?}");
    }
}

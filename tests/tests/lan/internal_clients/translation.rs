//! Translation of the packets of pods and of the node's own processes.

use std::{
    net::{IpAddr, Ipv4Addr, UdpSocket},
    thread::sleep,
    time::Duration,
};

use naru_lab::{IpFamilies, Protocol, ServiceSpec, Topology};

use crate::support::{
    internal_scene::{CLUSTER_IP, InternalScene, NODE_PORT, TARGET_PORT},
    scene::{
        NODE, NODE_ADDRESS, NetNs, PodSpec, TCP_SERVICE, TUNNEL_ADDRESS, URL, VIP, json_rows,
        wait_until,
    },
};

const LATE_POD: &str = "10.244.1.99";

/// Starts a lab whose pod network masquerades and drops invalid packets. Returns it with a client
/// pod, a pod on the same bridge and a pod on another node, which all run a backend.
fn start_scene(topology: Topology, agent_args: &[&str]) -> (InternalScene, [PodSpec; 3]) {
    let lab = InternalScene::start(topology.with_cni_masquerade(), agent_args);
    let scene = &lab.fixture.scene;
    let local = scene.pods_by_locality(true);
    let pods = [local[0].clone(), local[1].clone(), scene.first_pod(false)];
    for pod in &pods {
        lab.start_backend(&pod.name, pod.address);
    }
    lab.start_backend(NODE, NODE_ADDRESS);
    (lab, pods)
}

/// Asks `ip` and `port` over TCP, over UDP and with a datagram that needs fragments. Asserts that all
/// three get the same answer, and returns it.
fn ask_in_all_ways(lab: &InternalScene, machine: &NetNs, ip: IpAddr, port: u16) -> String {
    let program = format!(
        "to = (\"{ip}\", {port})
print(ask(new(TCP, to), to)); print(ask(new(UDP, to), to))
print(ask(new(UDP, to), to, b\"x\" * 5000))"
    );
    let mut answers = lab.run_client(machine, &program);
    answers.dedup();
    assert_eq!(answers.len(), 1, "{} to {ip}: {answers:?}", machine.name());
    answers.remove(0)
}

/// Gives the node a route to the cluster IPs.
fn add_default_route(node: &NetNs) {
    node.run_ip_batch("route add default via 192.168.56.102\n")
        .unwrap();
}

/// Asks the cluster IP from a socket that no socket program sees, like that of a virtual machine.
/// Returns the answer, or `None` after half a second.
fn ask_past_socket_programs(machine: &NetNs) -> Option<String> {
    let socket = machine
        .run_inside(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    socket.send_to(b"?", (CLUSTER_IP, 80)).unwrap();
    let mut answer = [0; 99];
    let len = socket.recv(&mut answer).ok()?;
    Some(String::from_utf8_lossy(&answer[..len]).into_owned())
}

/// Asks the cluster IP over UDP, and returns the answer or the error.
fn ask_over_udp(lab: &InternalScene, machine: &NetNs, ip: IpAddr) -> String {
    let program = format!("to = (\"{ip}\", 80); print(ask(new(UDP, to), to))");
    lab.run_client(machine, &program).remove(0)
}

#[test]
fn pods_and_the_node_reach_every_kind_of_backend_in_both_families() {
    let topology = Topology::three_nodes_five_pods().with_ip_families(IpFamilies::DualStack);
    let (lab, [client, neighbour, remote]) = start_scene(topology, &[]);
    let (pod, node) = (lab.netns(&client.name), lab.netns(NODE));
    let addresses = [CLUSTER_IP, NODE_ADDRESS, client.address].map(|ip| lab.map_to_families(ip));
    // A packet for an unresolved neighbour is routed, which causes a redirect.
    for ip in lab.map_to_families(neighbour.address) {
        node.run_shell(&format!("ping -c1 -W5 {ip}")).unwrap();
    }
    for (name, address, host) in [
        (&*neighbour.name, neighbour.address, NODE),
        (&remote.name, remote.address, &remote.node),
        (&client.name, client.address, NODE),
        (NODE, NODE_ADDRESS, NODE),
    ] {
        lab.set_backend(address, host);
        for family in 0..2 {
            let [cluster_ip, node_ip, pod_ip] = addresses.each_ref().map(|ips| ips[family]);
            for (ip, port) in [(cluster_ip, 80), (node_ip, NODE_PORT)] {
                // A pod that reaches itself sees the frontend as its client.
                let source = if name == client.name { ip } else { pod_ip };
                let answer = ask_in_all_ways(&lab, pod, ip, port);
                assert_eq!(answer, format!("{name} {source}"));
            }
            let answer = ask_over_udp(&lab, node, cluster_ip);
            assert_eq!(answer, format!("{name} {node_ip}"));
            let program = format!(
                "to = (\"{node_ip}\", {NODE_PORT})
print(ask(new(TCP, to), to).split()[0], ask(new(UDP, to), to, b\"x\" * 5000).split()[0])"
            );
            assert_eq!(lab.run_client(node, &program), [format!("{name} {name}")]);
        }
    }
    // Replies keep their reverse NAT on a connection that is busy enough to bypass the stack.
    lab.set_backend(remote.address, &remote.node);
    let program = format!(
        "to = (\"{CLUSTER_IP}\", 80)
for kind in TCP, UDP:
    s = new(kind, to); s.connect(to); end = time.time() + 1
    while time.time() < end: answer = ask(s); assert \" \" in answer, answer"
    );
    lab.run_client(pod, &program);
    let redirects = pod.run_shell("nstat -asz IcmpInRedirects Icmp6InRedirects");
    let redirects = redirects.unwrap();
    let mut counts = redirects.lines().skip(1);
    assert!(
        counts.all(|line| line.split_whitespace().nth(1) == Some("0")),
        "{redirects}"
    );

    // The ICMP errors of backends without a server reach the client.
    let scene = &lab.fixture.scene;
    let silent_remote = scene.pods_by_locality(false).remove(1);
    node.run_shell(
        "ip addr add 192.168.56.201/32 dev lo; ip addr add fd00::c0a8:38c9/128 dev lo nodad",
    )
    .unwrap();
    for (address, host) in [
        (silent_remote.address, &*silent_remote.node),
        (Ipv4Addr::new(192, 168, 56, 201), NODE),
    ] {
        lab.set_backend(address, host);
        let cluster_ips = addresses[0]
            .iter()
            .filter(|ip| host != NODE || ip.is_ipv4());
        for &cluster_ip in cluster_ips {
            for machine in [pod, node] {
                let answer = ask_in_all_ways(&lab, machine, cluster_ip, 80);
                assert_eq!(answer, "ECONNREFUSED");
            }
        }
    }
}

#[test]
fn pods_and_the_node_reach_backends_behind_a_tunnel_with_clsact_filters() {
    let topology = Topology::three_nodes_five_pods().with_vxlan();
    let (lab, [client, _, remote]) = start_scene(topology, &["--tc", "clsact"]);
    let (pod, node) = (lab.netns(&client.name), lab.netns(NODE));
    node.set_sysctls(&[("ipv4/conf/all/rp_filter", "1")])
        .unwrap();
    lab.set_backend(remote.address, &remote.node);
    for (machine, source) in [(pod, client.address), (node, TUNNEL_ADDRESS)] {
        let answer = ask_in_all_ways(&lab, machine, CLUSTER_IP.into(), 80);
        assert_eq!(answer, format!("{} {source}", remote.name));
    }
    // udev does this on RHEL. The new bridge below makes the agent look at the interfaces.
    node.set_sysctls(&[("ipv4/conf/naru-node/rp_filter", "1")])
        .unwrap();
    // Scripts take the first address for the host's, also if its interface is newer than Naru's.
    let addresses =
        "ip link add br9 up type bridge; ip address add 10.9.0.1/24 dev br9; hostname -I";
    let addresses = node.run_shell(addresses).unwrap();
    assert!(addresses.contains("10.9.0.1 127.78.0.1"), "{addresses}");
    wait_until("the filter is loose again", || {
        node.run_shell("grep 2 /proc/sys/net/ipv4/conf/naru-node/rp_filter")
            .is_ok()
    });
    node.run_shell("ip link delete naru-node").unwrap();
    wait_until("the new pair has its routes", || {
        node.run_shell("ip route show dev naru-node | grep 247")
            .is_ok()
    });
    let answer = ask_in_all_ways(&lab, node, CLUSTER_IP.into(), 80);
    assert_eq!(answer, format!("{} {TUNNEL_ADDRESS}", remote.name));
    lab.fixture.scene.agent.detach().unwrap();
    let remains = "ip link; tc filter show dev veth0 ingress; tc filter show dev veth0 egress";
    let remains = node.run_shell(remains).unwrap();
    assert!(
        !remains.contains("naru-node") && !remains.contains("naru_"),
        "{remains}"
    );
}

#[test]
fn the_rules_of_a_pod_see_the_cluster_ip_and_the_rules_of_the_node_see_the_backend() {
    let (lab, [client, neighbour, remote]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (pod, node) = (lab.netns(&client.name), lab.netns(NODE));
    lab.set_backend(remote.address, &remote.node);
    let from_client = format!("{} {}", remote.name, client.address);

    // A mesh redirects connections to its sidecar, which asks where they were going.
    let redirect = "OUTPUT -p tcp --dport 80 -j REDIRECT --to-ports 15001";
    pod.run_shell(&format!("iptables -t nat -A {redirect}"))
        .unwrap();
    let program = format!(
        "sidecar = socket.create_server((\"\", 15001))
application = socket.create_connection((\"{CLUSTER_IP}\", 80))
original = sidecar.accept()[0].getsockopt(socket.SOL_IP, 80, 16)
print(socket.inet_ntoa(original[4:8]), int.from_bytes(original[2:4], \"big\"))"
    );
    assert_eq!(lab.run_client(pod, &program), [format!("{CLUSTER_IP} 80")]);
    pod.run_shell(&format!("iptables -t nat -D {redirect}"))
        .unwrap();

    // A pod masquerades the packets of a guest, which the lab's client plays.
    let guest = lab.netns("client");
    pod.run_shell(&format!(
        "ip link add tap type veth peer name guest0 netns {}
         ip addr add 10.0.2.1/24 dev tap; ip link set tap up; sysctl -qw net.ipv4.ip_forward=1
         iptables -t nat -A POSTROUTING -s 10.0.2.0/24 -j MASQUERADE",
        guest.name()
    ))
    .unwrap();
    let guest_network = "addr add 10.0.2.2/24 dev guest0\nlink set guest0 up\n\
                         route add 10.96.0.0/16 via 10.0.2.1\n";
    guest.run_ip_batch(guest_network).unwrap();
    let curl = format!("python3 -c 'import socket
s = socket.create_connection((\"{CLUSTER_IP}\", 80), 3); s.send(b\"?\"); print(s.recv(99).decode())'");
    assert_eq!(
        guest.run_shell(&curl).unwrap().trim(),
        format!("{from_client} ?")
    );

    // A VPN pod does not masquerade, and only its own node has a route to its clients.
    pod.run_shell("iptables -t nat -F POSTROUTING").unwrap();
    node.run_ip_batch(&format!("route add 10.0.2.0/24 via {}\n", client.address))
        .unwrap();
    assert_eq!(
        guest.run_shell(&curl).unwrap().trim(),
        format!("{from_client} ?")
    );

    // A NetworkPolicy names the addresses of both pods.
    let policy = format!(
        "FORWARD -s {} -d {} -j REJECT",
        client.address, remote.address
    );
    node.run_shell(&format!("iptables -I {policy}")).unwrap();
    assert_eq!(ask_over_udp(&lab, pod, CLUSTER_IP.into()), "ECONNREFUSED");
    node.run_shell(&format!("iptables -D {policy}")).unwrap();

    // NodeLocal DNSCache listens on the cluster IP. The node port stays with the Service.
    node.run_ip_batch(&format!("addr add {CLUSTER_IP}/32 dev lo\n"))
        .unwrap();
    assert_eq!(
        ask_in_all_ways(&lab, pod, CLUSTER_IP.into(), 80),
        from_client
    );
    lab.start_server(node, (CLUSTER_IP, 80).into(), "cache");
    for machine in [pod, node] {
        let answer = ask_in_all_ways(&lab, machine, CLUSTER_IP.into(), 80);
        assert!(answer.starts_with("cache "), "{answer}");
    }
    assert_eq!(
        ask_in_all_ways(&lab, pod, NODE_ADDRESS.into(), NODE_PORT),
        from_client
    );

    // The aliases of the node are not served to other machines, nor is its loopback node port to pods.
    lab.set_backend(neighbour.address, NODE);
    let find_alias = format!(
        "import subprocess
to = (\"127.0.0.1\", {NODE_PORT}); s = new(UDP, to); print(ask(s, to))
print(subprocess.getoutput(\"ss -Hun dport {NODE_PORT}\").split()[-1].split(\":\")[0])"
    );
    let output = lab.run_client(node, &find_alias);
    assert_eq!(output[0], format!("{} {NODE_ADDRESS}", neighbour.name));
    let alias: Ipv4Addr = output[1].parse().unwrap();
    guest
        .run_ip_batch(&format!("route add {alias} via {NODE_ADDRESS}\n"))
        .unwrap();
    let program = format!(
        "to = (\"{alias}\", {NODE_PORT}); s = new(UDP, to); s.settimeout(0.3); s.connect(to); print(ask(s))"
    );
    for machine in [guest, pod] {
        assert_eq!(lab.run_client(machine, &program), ["timeout"]);
    }
    assert_eq!(
        lab.fixture
            .scene
            .verdict_count("tc-ingress", "source_denied"),
        2
    );
}

#[test]
fn the_node_needs_no_firewall_rule_for_aliases_and_its_sockets_do_not_see_them() {
    let topology = Topology::three_nodes_five_pods().with_ip_families(IpFamilies::DualStack);
    let (lab, [_, neighbour, _]) = start_scene(topology, &[]);
    let node = lab.netns(NODE);
    // Not every build of Python has this constant.
    const IPPROTO_MPTCP: u32 = 262;
    // Some kernels, such as RHEL's, start each network namespace with MPTCP turned off.
    node.set_sysctls(&[("mptcp/enabled", "1")]).unwrap();
    lab.set_backend(neighbour.address, NODE);
    let program = format!(
        "to = (\"{CLUSTER_IP}\", 80); print(ask(socket.socket(proto={IPPROTO_MPTCP}), to).split()[0])
to = (\"127.0.0.1\", {NODE_PORT})
for kind in TCP, UDP: s = new(kind, to); s.bind((to[0], 0)); print(ask(s, to).split()[0])"
    );
    assert_eq!(lab.run_client(node, &program), [&*neighbour.name; 3]);

    let silent = lab.fixture.scene.pods_by_locality(false).remove(1);
    lab.set_backend(silent.address, &silent.node);
    let program = format!(
        "import select
IP_RECVERR = 11; to = (\"{CLUSTER_IP}\", 80)
s = new(UDP, to); s.setsockopt(socket.SOL_IP, IP_RECVERR, 1); s.sendto(b\"?\", to)
select.select([s], [], [], 3); print(*s.recvmsg(99, 999, socket.MSG_ERRQUEUE)[3])"
    );
    assert_eq!(lab.run_client(node, &program), [format!("{CLUSTER_IP} 80")]);

    lab.set_backend(NODE_ADDRESS, NODE);
    node.run_shell(
        "for tables in iptables ip6tables; do
            $tables -A INPUT -i lo -j ACCEPT; $tables -P INPUT DROP
            $tables -A OUTPUT -o lo -j ACCEPT; $tables -P OUTPUT DROP
        done",
    )
    .unwrap();
    let node_ips = lab.map_to_families(NODE_ADDRESS);
    for (cluster_ip, node_ip) in lab.map_to_families(CLUSTER_IP).into_iter().zip(node_ips) {
        let answer = ask_in_all_ways(&lab, node, cluster_ip, 80);
        assert_eq!(answer, format!("{NODE} {node_ip}"));
    }
}

#[test]
fn one_source_port_serves_connections_to_a_service_and_to_its_backend_at_once() {
    let (lab, [client, neighbour, remote]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    for (port, backend) in [(40_000, &neighbour), (41_000, &remote)] {
        lab.set_backend(backend.address, &backend.node);
        // Two SYNs in a row meet the direct connection, and each needs its challenge ACK.
        let no_limit = [("ipv4/tcp_invalid_ratelimit", "0")];
        lab.netns(&backend.name).set_sysctls(&no_limit).unwrap();
        let targets = format!(
            "[(\"{CLUSTER_IP}\", 80), (\"{}\", {TARGET_PORT}), (\"{NODE_ADDRESS}\", {NODE_PORT})]",
            backend.address
        );
        // Each of the three destinations is the first in one round.
        let ask_over_tcp = format!(
            "for first in range(3):
    order = targets[first:] + targets[:first]
    sockets = [new(TCP, to, {port} + first) for to in order]
    # A lost SYN would be retransmitted after a second.
    for s, to in zip(sockets, order): s.settimeout(0.9); s.connect(to); s.settimeout(3)
    answers = [ask(s) for s in sockets * 2]
    print(*set(answer.split()[0] for answer in answers))"
        );
        let ask_over_udp = format!(
            "for first in range(3):
    order = (targets[first:] + targets[:first]) * 2; s = new(UDP, order[0], {port} + first)
    for to in order:
        s.sendto(b\"?\", to)
        try: source = s.recvfrom(99)[1]
        except OSError as error: source = error
        if source != to: print(first, to, source)"
        );
        let run = |machine: &str, program: &str| {
            lab.run_client(
                lab.netns(machine),
                &format!("targets = {targets}\n{program}"),
            )
        };
        assert_eq!(run(&client.name, &ask_over_tcp), [&*backend.name; 3]);
        for machine in [&client.name, NODE] {
            let wrong_sources = run(machine, &ask_over_udp);
            assert!(wrong_sources.is_empty(), "{machine}: {wrong_sources:?}");
        }
    }
}

#[test]
fn open_sockets_follow_the_changes_of_their_service() {
    let (lab, [client, old, new]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (pod, node) = (lab.netns(&client.name), lab.netns(NODE));
    add_default_route(node);
    let connect = format!("to = (\"{CLUSTER_IP}\", 80); udp = new(UDP, to); udp.connect(to)");
    let open_both = format!(
        "{connect}; tcp = new(TCP, to); print(ask(udp).split()[0], ask(tcp, to).split()[0])"
    );
    let ask_both = "time.sleep(1.2); print(ask(udp).split()[0], ask(tcp).split()[0])";
    let answers = |udp: &str, tcp: &str| format!("{udp} {tcp}");
    // The old backend stays in the maps, because another Service has it.
    let other = ServiceSpec::new("other", Ipv4Addr::new(192, 168, 56, 12), 80, TARGET_PORT);
    let other = other.with_protocol(Protocol::Udp);
    let manifests = &lab.fixture.scene.manifests;
    manifests.write_endpoints(&other, [&old]).unwrap();
    manifests.write_service(&other).unwrap();
    for machine in [pod, node] {
        // The socket is older than its Service.
        let steps = [&*connect, "print(ask(udp).split()[0])"];
        let output = lab.run_client_across(machine, steps, || lab.set_backend(old.address, NODE));
        assert_eq!(output, [&*old.name]);

        // The node's TCP sockets are connected straight to the backend, which is still running.
        let replace = || lab.set_backend(new.address, &new.node);
        let output = lab.run_client_across(machine, [&open_both, ask_both], replace);
        let tcp = if machine == pod {
            "ECONNRESET"
        } else {
            &old.name
        };
        assert_eq!(
            output,
            [answers(&old.name, &old.name), answers(&new.name, tcp)]
        );

        // TCP connections outlive their frontend, as when kube-proxy returns.
        let steps = [&*open_both, "print(ask(tcp).split()[0])"];
        let output = lab.run_client_across(machine, steps, || lab.delete_service(new.address));
        assert_eq!(output[1], new.name);
    }
}

/// Makes the lab's client a new pod of the node, with a routed veth as Calico makes it.
fn add_late_pod(lab: &InternalScene) -> &NetNs {
    let (late_pod, node) = (lab.netns("client"), lab.netns(NODE));
    node.run_ip_batch(&format!(
        "link add late type veth peer name pod0 netns {}\nlink set late up\n\
         addr add 10.244.9.1/32 dev late\nroute add {LATE_POD} dev late\n",
        late_pod.name()
    ))
    .unwrap();
    late_pod
        .run_ip_batch(&format!(
            "link del eth0\naddr add {LATE_POD}/32 dev pod0\nlink set pod0 up\n\
         route add default via 10.244.9.1 dev pod0 onlink\n"
        ))
        .unwrap();
    let proxy_arp = [
        ("ipv4/conf/cni0/proxy_arp", "1"),
        ("ipv4/neigh/cni0/proxy_delay", "0"),
    ];
    node.set_sysctls(&proxy_arp).unwrap();
    late_pod
}

#[test]
fn a_pod_that_starts_while_the_agent_is_down_reaches_services_and_keeps_its_sockets() {
    let (lab, [client, old, new]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let scene = &lab.fixture.scene;
    lab.set_backend(old.address, NODE);
    let running_pod = lab.netns(&client.name);
    let expected = format!("{} {}", old.name, client.address);
    assert_eq!(
        ask_in_all_ways(&lab, running_pod, CLUSTER_IP.into(), 80),
        expected
    );
    let program = format!(
        "import subprocess
to = (\"{CLUSTER_IP}\", 80); s = new(TCP, to); ask(s, to)
print(\"{CLUSTER_IP}:80\" in subprocess.getoutput(\"ss -Htn\"))"
    );
    // The agent's next report covers the pod that it has now seen.
    sleep(Duration::from_millis(1500));
    // The ranges admit the node, as which the pod network masquerades the new pod.
    scene.update_services(
        |service| service.with_spec_field("loadBalancerSourceRanges", "[192.168.56.0/24]"),
        |row| row["name"] != TCP_SERVICE || !json_rows(&row["source_ranges"]).is_empty(),
    );
    scene.agent.stop().unwrap();
    assert_eq!(lab.run_client(running_pod, &program), ["True"]);

    let late_pod = add_late_pod(&lab);
    let curl = format!("curl -sS --max-time 0.5 {URL}");
    lab.fixture.run_shell(late_pod, &curl).unwrap_err();
    let open_sockets = format!(
        "targets = [(\"{CLUSTER_IP}\", 80), (\"{NODE_ADDRESS}\", {NODE_PORT})]
sockets = [(kind, new(kind, to), to) for kind in (TCP, UDP) for to in targets]
print(*[ask(s, to).split()[0] for _, s, to in sockets])"
    );
    let ask_again = "print(*[ask(s).split()[0] for _, s, _ in sockets])";
    let output = lab.run_client_across(late_pod, [&open_sockets, ask_again], || {
        scene.agent.restart().unwrap();
        lab.set_backend(new.address, &new.node);
    });
    let (old_name, new_name) = (&*old.name, &*new.name);
    let followed = [old_name, old_name, new_name, new_name];
    assert_eq!(output, [[old_name; 4].join(" "), followed.join(" ")]);
    wait_until("the new pod's packets are translated", || {
        lab.run_client(late_pod, &program) == ["True"]
    });
    let answer = ask_in_all_ways(&lab, late_pod, CLUSTER_IP.into(), 80);
    assert_eq!(answer, format!("{new_name} {LATE_POD}"));
}

#[test]
fn a_pod_without_the_programs_never_takes_the_identity_of_the_node() {
    let (lab, [_, backend, _]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (agent, node) = (&lab.fixture.scene.agent, lab.netns(NODE));
    add_default_route(node);
    lab.set_backend(backend.address, NODE);
    agent.stop().unwrap();
    let pod = add_late_pod(&lab);
    let from_pod = format!("{} {LATE_POD}", backend.name);
    assert_eq!(ask_in_all_ways(&lab, pod, CLUSTER_IP.into(), 80), from_pod);
    let ask_unconnected = format!(
        "targets = [(\"{CLUSTER_IP}\", 80), (\"{}\", {TARGET_PORT})]; s = new(UDP, targets[0])
for to in targets * 2:
    s.sendto(b\"?\", to); answer, source = s.recvfrom(99); print(answer.decode(), source == to)",
        backend.address
    );
    assert_eq!(
        lab.run_client(pod, &ask_unconnected),
        vec![format!("{from_pod} ? True"); 4]
    );
    assert_eq!(ask_past_socket_programs(pod), None);

    let policy = format!("FORWARD -d {} -j REJECT", backend.address);
    node.run_shell(&format!("iptables -I {policy}")).unwrap();
    assert_eq!(
        ask_in_all_ways(&lab, pod, CLUSTER_IP.into(), 80),
        "ECONNREFUSED"
    );
    node.run_shell(&format!("iptables -D {policy}")).unwrap();

    agent.restart().unwrap();
    wait_until("the pod's packets are translated", || {
        ask_past_socket_programs(pod) == Some(format!("{from_pod} ?"))
    });
}

#[test]
fn a_machine_behind_a_card_that_is_no_uplink_reaches_cluster_ips_unless_it_is_left_out() {
    let (mut lab, [_, backend, _]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (machine, node) = (lab.netns("client"), lab.netns(NODE));
    add_default_route(node);
    lab.set_backend(backend.address, NODE);
    // The card is a macvlan device, because a veth may lead to a pod.
    machine.run_ip_batch(&format!(
        "link add near up type veth peer name far\nlink set far up\naddr add 10.77.0.2/24 dev near\n\
         link add card link far netns {} type macvlan\nroute add {CLUSTER_IP} via 10.77.0.1\n",
        node.name()
    ))
    .unwrap();
    node.run_ip_batch("link set card up\naddr add 10.77.0.1/24 dev card\n")
        .unwrap();
    wait_until("the machine is served", || {
        ask_past_socket_programs(machine).is_some_and(|answer| answer.starts_with(&backend.name))
    });
    let cgroup = lab.fixture.cgroup.path().display().to_string();
    lab.fixture
        .scene
        .restart_agent_with(&["--cgroup", &cgroup, "--interface", "eth0"]);
    assert_eq!(ask_past_socket_programs(lab.netns("client")), None);
    assert!(ask_past_socket_programs(lab.netns(&backend.name)).is_some());
}

#[test]
fn a_forgotten_connection_of_a_pod_is_reset() {
    let (lab, [client, _, backend]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (agent, pod) = (&lab.fixture.scene.agent, lab.netns(&client.name));
    add_default_route(lab.netns(NODE));
    lab.set_backend(backend.address, &backend.node);
    let open =
        format!("to = (\"{CLUSTER_IP}\", 80); s = new(TCP, to); print(ask(s, to).split()[0])");
    let output = lab.run_client_across(pod, [&open, "print(ask(s))"], || {
        agent.detach().unwrap();
        agent.restart().unwrap();
        lab.set_backend(backend.address, &backend.node);
    });
    assert_eq!(output, [&backend.name, "ECONNRESET"]);
}

#[test]
fn a_forgotten_connection_of_a_pod_to_the_nodes_own_virtual_ip_is_reset() {
    let (lab, [client, ..]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let (scene, pod) = (&lab.fixture.scene, lab.netns(&client.name));
    let is_announced = || scene.announced_vips().contains(&VIP.to_string());
    wait_until("the VIP is announced", is_announced);
    let open = format!("s = socket.create_connection((\"{VIP}\", 80), 15); print(\"open\")");
    let output = lab.run_client_across(pod, [&open, "print(ask(s))"], || {
        scene.agent.detach().unwrap();
        scene.agent.restart().unwrap();
        wait_until("the VIP is announced again", is_announced);
    });
    assert_eq!(output, ["open", "ECONNRESET"]);
}

#[test]
fn a_process_of_the_node_that_names_the_interface_reaches_a_cluster_ip() {
    let (lab, [_, local, remote]) = start_scene(Topology::three_nodes_five_pods(), &[]);
    let node = lab.netns(NODE);
    add_default_route(node);
    let prelude = format!(
        "to = (\"{CLUSTER_IP}\", 80); s = new(UDP, to)
def bind(device): s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)"
    );
    // These are the steps of systemd-resolved. Option 50 is IP_UNICAST_IF.
    let as_resolved = format!(
        "{prelude}
s.setsockopt(socket.IPPROTO_IP, 50, socket.if_nametoindex(\"eth0\").to_bytes(4, \"big\"))
bind(b\"eth0\"); s.connect(to); bind(b\"\"); print(ask(s).split()[0])"
    );
    for backend in [&local, &remote] {
        lab.set_backend(backend.address, &backend.node);
        assert_eq!(lab.run_client(node, &as_resolved), [&*backend.name]);
    }
    let while_bound = format!(
        "{prelude}
bind(b\"eth0\"); s.sendto(b\"?\", to); answer, source = s.recvfrom(99)
print(answer.decode().split()[0], source == to)"
    );
    assert_eq!(
        lab.run_client(node, &while_bound),
        [format!("{} True", remote.name)]
    );
}

#[test]
fn udp_flows_outlast_an_ipv6_address_that_the_node_has_only_for_a_while() {
    let topology = Topology::three_nodes_five_pods().with_ip_families(IpFamilies::DualStack);
    let (lab, [_, _, remote]) = start_scene(topology, &[]);
    let (node, scene) = (lab.netns(NODE), &lab.fixture.scene);
    scene.manifests.write_nodes(scene.lab.topology()).unwrap();
    lab.set_backend(remote.address, &remote.node);
    // The newest address becomes the SNAT source, is deprecated, and then expires.
    let temporary = "address add fd00::c0a8:3832/64 dev eth0 nodad preferred_lft 3 valid_lft 5\n";
    node.run_ip_batch(temporary).unwrap();
    sleep(Duration::from_millis(500));
    let program = format!(
        "to = (\"{}\", 80); s = new(UDP, to); print(ask(s, to))
time.sleep(7); print(ask(s))",
        lab.map_to_families(CLUSTER_IP)[1]
    );
    let name = &remote.name;
    assert_eq!(
        lab.run_client(node, &program),
        ["3832", "3865"].map(|source| format!("{name} fd00::c0a8:{source}"))
    );
}

//! The agent for the address of the API server, beside a node's other agent. Plain HTTP servers on
//! the nodes stand in for the API servers.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    process::{Command, Output},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, sleep},
    time::Duration,
};

use lb_datapath::has_third_party_connect_programs;
use lb_linux::net::reset_host_tcp_connections;
use naru_lab::{Agent, AgentOptions, Cgroup, IpFamilies, Lab, Topology};
use naru_tests::HIDE_BTF;

use crate::support::{
    finding_queries::{find_finding, wait_for_finding, wait_until_cleared},
    probe,
    scene::{self, NODE, VIP, json_rows, naru_binary, wait_until},
};

const API_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 10);
const NODES: [&str; 2] = [NODE, "nuc02"];

/// A node with a server, and with the agent for its address.
struct ControlPlaneNode {
    name: &'static str,
    agent: Agent,
    cgroup: Cgroup,
    is_ready: Arc<AtomicBool>,
}

fn run_manifest_command(args: &str) -> Output {
    let mut command = Command::new(naru_binary());
    command.arg("api-server-manifest").args(args.split(' '));
    command.output().unwrap()
}

fn map_address(lab: &Lab, ip: Ipv4Addr) -> IpAddr {
    lab.topology().ip_families.primary_address(ip)
}

fn address_of(lab: &Lab, machine: &str) -> IpAddr {
    map_address(lab, lab.topology().machine_address(machine).unwrap())
}

fn api_address(lab: &Lab) -> SocketAddr {
    (map_address(lab, API_VIP), 6443).into()
}

/// Writes the configuration of the printed static pod, with quicker checks over plain HTTP, and a
/// gossip key. The third server does not exist. Returns the options of an agent that uses both files.
fn write_agent_files(lab: &Lab) -> AgentOptions {
    let servers = ["nuc01", "nuc02", "nuc03"].map(|node| address_of(lab, node).to_string());
    let args = format!(
        "kubeadm --vip {} --server {}",
        api_address(lab),
        servers.join(",")
    );
    let manifest = String::from_utf8(run_manifest_command(&args).stdout).unwrap();
    let lines = manifest
        .lines()
        .skip_while(|line| !line.ends_with("config: |"));
    let lines = lines.skip(1).map_while(|line| line.strip_prefix("      "));
    // The manifests of earlier releases have no `close_connections`. The labs with IPv6 stand for them.
    let is_kept = |line: &&str| {
        !line.contains("ca_file")
            && (api_address(lab).is_ipv4() || !line.contains("close_connections"))
    };
    let lines: Vec<&str> = lines.filter(is_kept).collect();
    let config = lines
        .join("\n")
        .replace("https:", "http:")
        .replace("500ms", "100ms");
    let [config_file, key_file] = ["api.yaml", "sa.key"].map(|name| lab.dir().join(name));
    fs::write(&config_file, config).unwrap();
    fs::write(&key_file, "the key of the service accounts").unwrap();
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
    AgentOptions::new(naru_binary())
        .args(["--gossip-address=0.0.0.0:7949", "--max-flows=16384"])
        .arg(format!("--config={}", config_file.display()))
        .arg(format!("--gossip-key={}", key_file.display()))
}

/// Answers each request with `name`. `/readyz` fails unless `is_ready` is set, and the response to
/// `/watch` never ends.
fn serve_connection(mut stream: &TcpStream, name: &str, is_ready: &AtomicBool) {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    while let Some(request) = lines.next() {
        lines.find(String::is_empty);
        let fails = request.contains("/readyz") && !is_ready.load(Ordering::Relaxed);
        let status = if fails { 500 } else { 200 };
        let length = name.len() + usize::from(request.contains("/watch"));
        let response = format!("HTTP/1.1 {status} \r\nContent-Length: {length}\r\n\r\n{name}");
        if stream.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

impl ControlPlaneNode {
    fn start(lab: &Lab, name: &'static str, options: &AgentOptions) -> Self {
        let bind = || TcpListener::bind((address_of(lab, name), 6443)).unwrap();
        let listener = lab.netns(name).run_inside(bind).unwrap();
        let is_ready = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&is_ready);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let is_ready = Arc::clone(&shared);
                thread::spawn(move || serve_connection(&stream, name, &is_ready));
            }
        });
        let cgroup = lab.create_cgroup(name).unwrap();
        let options = options.clone().arg("--cgroup").arg(cgroup.path());
        Self {
            name,
            agent: lab.start_api_server_agent(name, options).unwrap(),
            cgroup,
            is_ready,
        }
    }

    fn is_owner(&self) -> bool {
        let status = self.agent.run_cli_json(&["status"]).unwrap();
        !json_rows(&status["announced"]).is_empty()
    }

    fn count_backends(&self, health: &str) -> usize {
        let backends = self.agent.run_cli_json(&["backends"]).unwrap();
        let backends = json_rows(&backends).iter();
        backends
            .filter(|backend| backend["health"]["state"] == health)
            .count()
    }

    /// Runs a shell script in this node's cgroup and in the network namespace of `machine`.
    fn run_script(&self, lab: &Lab, machine: &str, script: &str) -> String {
        let shell = lab.netns(machine).command("sh");
        self.cgroup.run_script(shell, script).unwrap()
    }
}

/// Starts both nodes, and waits until they agree. Returns the owner of the address first.
fn start_nodes(lab: &Lab) -> [ControlPlaneNode; 2] {
    let options = &write_agent_files(lab);
    let mut nodes = thread::scope(|scope| {
        let starts =
            NODES.map(|name| scope.spawn(move || ControlPlaneNode::start(lab, name, options)));
        starts.map(|start| start.join().unwrap())
    });
    wait_until_settled(&nodes);
    nodes.sort_by_key(|node| !node.is_owner());
    nodes
}

fn wait_until_settled(nodes: &[ControlPlaneNode; 2]) {
    let knows_all = |node: &ControlPlaneNode| {
        let status = node.agent.run_cli_json(&["status"]).unwrap();
        let members = status["gossip"]["members"].as_object().unwrap().values();
        members.filter(|member| member["state"] == "ready").count() == 2
            && (
                node.count_backends("healthy"),
                node.count_backends("unhealthy"),
            ) == (2, 1)
    };
    wait_until(
        "one node has the address, and both servers are in use",
        || nodes.iter().all(knows_all) && nodes.iter().filter(|node| node.is_owner()).count() == 1,
    );
}

/// Opens a connection from the client to the server on `node`.
fn connect_to_server_on(lab: &Lab, node: &str) -> TcpStream {
    let mut attempts = (0..10).map(|_| probe::connect(lab.netns("client"), 0, api_address(lab)));
    let found = attempts.find_map(|stream| {
        let mut stream = stream.unwrap();
        (probe::query_pod_name(&mut stream).unwrap() == node).then_some(stream)
    });
    found.expect("a connection to each server")
}

#[track_caller]
fn assert_ends_while_idle(mut stream: TcpStream, error: ErrorKind) {
    stream.set_read_timeout(Some(scene::WAIT_TIMEOUT)).unwrap();
    let outcome = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(outcome, Err(error));
}

#[test]
fn two_agents_share_a_node_and_either_can_be_removed_first() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(3));
    let nodes = start_nodes(&lab);
    let node = nodes.iter().find(|node| node.name == NODE).unwrap();
    let streams = NODES.map(|node| connect_to_server_on(&lab, node));
    let assert_connections_continue = |streams: [TcpStream; 2]| {
        lab.netns("client").run_ip_batch("neigh flush all").unwrap();
        for (mut stream, node) in streams.into_iter().zip(NODES) {
            assert_eq!(probe::query_pod_name(&mut stream).unwrap(), node);
        }
    };
    // With clsact filters, the other agent runs after this one.
    let options = scene::agent_options(&manifests).args(["--tc", "clsact", "--cgroup"]);
    let options = options.arg(node.cgroup.path());
    let other_agent = lab.start_agent(NODE, options).unwrap();
    let assert_service_is_served = || {
        lab.netns("client").run_ip_batch("neigh flush all").unwrap();
        let frontend = probe::socket_addr(VIP, 80);
        let pods = probe::tcp_responders(lab.netns("client"), 20_000..20_003, frontend);
        assert_eq!(BTreeSet::from_iter(pods).len(), 3);
        node.run_script(&lab, NODE, &format!("curl -sSf -m 3 http://{VIP}/"));
    };
    wait_until("the Service is announced", || {
        other_agent.run_cli_json(&["status"]).unwrap()["announced"][0].is_object()
    });
    assert_service_is_served();
    assert_connections_continue(streams);
    // Beside Cilium, a foreign program would make the other agent leave the cluster IPs alone.
    assert!(!has_third_party_connect_programs(node.cgroup.path(), other_agent.pin_dir()).unwrap());
    let curl = format!(
        "for n in 1 2; do curl -sSf -m 3 http://{}/; done",
        api_address(&lab)
    );
    for node in &nodes {
        let pod = lab.topology().pods.iter().find(|pod| pod.node == node.name);
        for machine in [node.name, &pod.unwrap().name] {
            let answers = node.run_script(&lab, machine, &curl);
            assert!(
                NODES.iter().all(|name| answers.contains(name)),
                "{machine}: {answers}"
            );
        }
    }

    node.agent.detach().unwrap();
    assert_service_is_served();
    let connect_over_lan = || probe::connect(lab.netns(NODE), 0, api_address(&lab));
    let early_socket = scene::retry_until_ok(scene::WAIT_TIMEOUT, connect_over_lan).unwrap();
    node.agent.restart().unwrap();
    assert_ends_while_idle(early_socket, ErrorKind::ConnectionAborted);
    wait_until_settled(&nodes);
    let streams = NODES.map(|node| connect_to_server_on(&lab, node));
    assert_service_is_served();

    other_agent.stop().unwrap();
    let config = format!("--config={}/api.yaml", lab.dir().display());
    let intruder = other_agent.run_cli(&["agent", "--api-server", &config]);
    let error = intruder.unwrap_err().to_string();
    assert!(
        error.contains("give this agent its own --pin-dir"),
        "{error}"
    );
    let on_unlisted_host = lab.start_api_server_agent("client", write_agent_files(&lab));
    let error = on_unlisted_host.unwrap_err().to_string();
    assert!(error.contains("with this node as a --server"), "{error}");
    other_agent.detach().unwrap();
    assert_connections_continue(streams);
    node.run_script(&lab, NODE, &curl);
}

#[test]
fn idle_ipv4_clients_of_a_failed_server_are_reset() {
    assert_idle_clients_are_reset(IpFamilies::Ipv4);
}

#[test]
fn idle_ipv6_clients_of_a_failed_server_are_reset() {
    assert_idle_clients_are_reset(IpFamilies::Ipv6);
}

fn assert_idle_clients_are_reset(families: IpFamilies) {
    let lab = &Lab::build(Topology::three_nodes_no_pods().with_ip_families(families)).unwrap();
    let firewall = "table inet firewall { chain input { type filter hook input priority 0; \
                    meta l4proto tcp ct state invalid drop; }; }";
    lab.netns("client").run("nft", &[firewall]).unwrap();
    let nodes = start_nodes(lab);
    let [owner, other] = &nodes;

    let [mut to_owner, to_other] = [owner, other].map(|node| connect_to_server_on(lab, node.name));
    let server = (address_of(lab, other.name), 6443).into();
    let mut without_address = probe::connect(lab.netns(owner.name), 0, server).unwrap();
    // Round robin gives each server one of the two watches. curl exits with 56 if its connection is
    // aborted.
    let watches = format!(
        "cd {}
         for n in 1 2; do curl -sN -m 15 -o watch$n http://{}/watch & eval pid$n=$!; done
         timeout 5 sh -c 'until grep -qs {name} watch?; do sleep 0.02; done'
         touch watching
         if grep -qs {name} watch1; then set $pid1 $pid2; else set $pid2 $pid1; fi
         wait $1 || echo $?
         kill $2",
        lab.dir().display(),
        api_address(lab),
        name = other.name,
    );
    thread::scope(|scope| {
        let watch = scope.spawn(|| owner.run_script(lab, owner.name, &watches));
        wait_until("the watch is open", || lab.dir().join("watching").exists());
        other.is_ready.store(false, Ordering::Relaxed);
        assert_ends_while_idle(to_other, ErrorKind::ConnectionReset);
        assert_eq!(watch.join().unwrap().trim(), "56");
    });
    assert_eq!(probe::query_pod_name(&mut to_owner).unwrap(), owner.name);
    assert_eq!(
        probe::query_pod_name(&mut without_address).unwrap(),
        other.name
    );

    other.is_ready.store(true, Ordering::Relaxed);
    wait_until_settled(&nodes);
    let mut to_other = connect_to_server_on(lab, other.name);
    // The other node learns of a connection within a second.
    sleep(Duration::from_secs(1));
    lab.unplug_cable(owner.name).unwrap();
    assert_ends_while_idle(to_owner, ErrorKind::ConnectionReset);
    assert_eq!(probe::query_pod_name(&mut to_other).unwrap(), other.name);
}

#[test]
fn without_sock_destroy_forged_resets_end_the_sockets_to_a_server_that_is_unplugged() {
    for families in [IpFamilies::Ipv4, IpFamilies::Ipv6] {
        let lab = &Lab::build(Topology {
            ip_families: families,
            ..Topology::three_nodes_no_pods()
        })
        .unwrap();
        let [node, server_node] = NODES.map(|name| lab.netns(name));
        let server = SocketAddr::new(address_of(lab, NODES[1]), 6443);
        let listener = server_node.run_inside(|| TcpListener::bind(server).unwrap());
        let _listener = listener.unwrap();
        let connect = || (0..100).map(|_| TcpStream::connect(server).unwrap());
        let mut streams: Vec<_> = node.run_inside(|| connect().collect()).unwrap();
        let spared = streams.pop().unwrap();
        lab.unplug_cable(NODES[1]).unwrap();

        let addresses = streams.iter().map(|stream| stream.local_addr().unwrap());
        let connections: Vec<_> = addresses.map(|client| (client, server)).collect();
        let count = node.run_inside(|| reset_host_tcp_connections(&connections).unwrap());
        assert_eq!(count.unwrap(), streams.len());
        for stream in streams {
            assert_ends_while_idle(stream, ErrorKind::ConnectionReset);
        }
        assert!(spared.take_error().unwrap().is_none());
    }
}

#[test]
fn a_stall_of_all_servers_resets_nothing() {
    let lab = &Lab::build(Topology::three_nodes_no_pods()).unwrap();
    let nodes = start_nodes(lab);
    let streams = NODES.map(|node| connect_to_server_on(lab, node));
    for (is_ready, healthy) in [(false, 0), (true, 2)] {
        // The servers change one check apart.
        for node in &nodes {
            node.is_ready.store(is_ready, Ordering::Relaxed);
            sleep(Duration::from_millis(100));
        }
        wait_until("the checks have noticed", || {
            nodes
                .iter()
                .all(|node| node.count_backends("healthy") == healthy)
        });
    }
    wait_until_settled(&nodes);
    for (mut stream, node) in streams.into_iter().zip(NODES) {
        assert_eq!(probe::query_pod_name(&mut stream).unwrap(), node);
    }
}

#[test]
fn bad_addresses_for_the_manifest_are_refused_with_a_remedy() {
    for (args, expected) in [
        (
            "--vip 10.0.0.1 --server 10.0.0.1",
            "an address that no machine has",
        ),
        ("--vip 10.0.0.9 --server fd00::1", "of the same version"),
        (
            "--vip 10.0.0.9 --server 10.0.0.1,10.0.0.1:7443",
            "named twice",
        ),
        (
            "--vip 10.0.0.9 --server 127.0.0.1",
            "write an address of the LAN",
        ),
        (
            "--vip 10.0.0.9:0 --server 10.0.0.1",
            "write an address of the LAN",
        ),
        (
            "--vip 10.0.0.9 --server 10.0.0.1 --cert-dir pki",
            "not an absolute path",
        ),
    ] {
        let output = run_manifest_command(&format!("kubeadm {args}"));
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && output.stdout.is_empty(),
            "{args}"
        );
        assert!(error.contains(expected), "{args}: {error}");
    }
}

#[test]
fn the_firewall_judges_the_clients_of_both_agents_and_keeps_the_nodes_served() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(3));
    let node = lab.netns(NODE);
    let list_traces = || {
        node.run_shell(
            "ip rule; ip route show table all proto 78; nft list tables | grep naru || true",
        )
        .unwrap()
    };
    let original = list_traces();
    let set_firewall = |rules: &str| {
        node.run_shell(&format!(
            "nft 'flush ruleset; table inet host {{
                 chain raw {{ type filter hook prerouting priority raw; ip saddr 192.168.56.103 tcp dport 80 drop; }}
                 chain input {{ type filter hook input priority 0; fib daddr type != {{ local, multicast }} drop
                     ip saddr 192.168.56.101 accept; {rules}; tcp dport 6443 drop; }}; }}'"
        ))
        .unwrap();
    };
    set_firewall("ip saddr 192.168.56.1 tcp dport 6443 accept");
    let hide_btf = |options: AgentOptions| options.with_launcher(HIDE_BTF.map(String::from).into());
    let api_node = ControlPlaneNode::start(&lab, NODE, &hide_btf(write_agent_files(&lab)));
    let other_agent = lab
        .start_agent(NODE, hide_btf(scene::agent_options(&manifests)))
        .unwrap();
    let wait_for_allow_list = |frontend: SocketAddr| {
        wait_until(&format!("only the client reaches {frontend}"), || {
            let connect = |machine| {
                probe::connect_with_timeout(
                    lab.netns(machine),
                    0,
                    frontend,
                    Duration::from_millis(300),
                )
            };
            connect("client").is_ok() && connect("nuc03").is_err()
        });
    };
    let frontends = [api_address(&lab), (VIP, 80).into()];
    frontends.into_iter().for_each(wait_for_allow_list);
    assert_eq!(find_finding(&api_node.agent, "filter-bypassed"), None);

    // A rule that names the node's own address has admitted the workers all along.
    // Calico accepts by a mark too.
    set_firewall(
        "meta mark set meta mark & 0xffff; meta mark 0x10000 accept; ip saddr 192.168.56.1 ip daddr 192.168.56.101 tcp dport 6443 accept",
    );
    wait_for_finding(&api_node.agent, "filter-bypassed", "warning");
    frontends.into_iter().for_each(wait_for_allow_list);

    set_firewall("ip saddr 192.168.56.1 tcp dport 6443 accept");
    wait_until_cleared(&api_node.agent, "filter-bypassed");
    let routes = node
        .run_shell("ip rule; ip route show table all proto 78")
        .unwrap();
    api_node.agent.kill().unwrap();
    other_agent.detach().unwrap();
    assert_eq!(
        node.run_shell("ip rule; ip route show table all proto 78")
            .unwrap(),
        routes
    );
    api_node.agent.detach().unwrap();
    assert_eq!(list_traces(), original);
}

//! The host bypass between two pods of a node.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use naru_lab::{IpFamilies, Topology};

use crate::support::{
    internal_scene::{CLUSTER_IP, InternalScene, TARGET_PORT},
    probe,
    scene::{NODE, NetNs, PodSpec, WAIT_TIMEOUT, wait_until},
};

const REQUESTS: u64 = 1_000;
/// Counts the packets that the node routes or bridges, and drops those that conntrack finds invalid.
const FIREWALL: &str = "\
table inet watch { chain forward { type filter hook forward priority 0; ct state invalid drop; counter; }; }
table bridge watch { chain forward { type filter hook forward priority 0; counter; }; }
";

/// A client pod and the only backend of the Service, on one node.
struct TwoPods {
    lab: InternalScene,
    client: PodSpec,
    server: PodSpec,
}

impl TwoPods {
    fn on_bridge(families: IpFamilies, agent_args: &[&str]) -> Self {
        let topology = Topology::three_nodes_five_pods().with_ip_families(families);
        let lab = InternalScene::start(topology.with_cni_masquerade(), agent_args);
        let local = lab.fixture.scene.pods_by_locality(true);
        let (client, server) = (local[0].clone(), local[1].clone());
        lab.start_backend(&server.name, server.address);
        lab.set_backend(server.address, NODE);
        let pods = Self {
            lab,
            client,
            server,
        };
        pods.add_rules(FIREWALL);
        pods
    }

    /// Gives each pod a route of its own and proxy ARP, as Calico does.
    fn routed() -> Self {
        let pods = Self::on_bridge(IpFamilies::default(), &[]);
        for pod in [&pods.client, &pods.server] {
            let (veth, address) = (pods.find_veth(pod), pod.address);
            let script = format!(
                "ip link set {veth} nomaster && ip route add {address} dev {veth}
                 sysctl -q net.ipv4.conf.{veth}.proxy_arp=1 net.ipv4.neigh.{veth}.proxy_delay=0"
            );
            pods.node().run_shell(&script).unwrap();
            let machine = pods.lab.netns(&pod.name);
            machine.run_shell("ip neigh flush all").unwrap();
        }
        pods
    }

    fn node(&self) -> &NetNs {
        self.lab.netns(NODE)
    }

    fn add_rules(&self, rules: &str) {
        let added = self.node().run_with_stdin("nft", &["-f", "-"], rules);
        added.unwrap();
    }

    fn find_veth(&self, pod: &PodSpec) -> String {
        let list_links = |machine: &NetNs| -> Vec<serde_json::Value> {
            serde_json::from_str(&machine.run("ip", &["-json", "link"]).unwrap()).unwrap()
        };
        let mut own = list_links(self.lab.netns(&pod.name)).into_iter();
        let own = own.find(|link| link["link_index"].is_u64()).unwrap();
        let mut links = list_links(self.node()).into_iter();
        let veth = links.find(|link| link["ifindex"] == own["link_index"]);
        veth.unwrap()["ifname"].as_str().unwrap().to_owned()
    }

    fn connect(&self, cluster_ip: impl Into<IpAddr>) -> TcpStream {
        let (client, frontend) = (self.lab.netns(&self.client.name), (cluster_ip.into(), 80));
        probe::connect(client, 0, frontend.into()).unwrap()
    }

    fn count_forwarded_packets(&self) -> u64 {
        let list = "nft list table inet watch; nft list table bridge watch";
        let tables = self.node().run_shell(list).unwrap();
        let counts = tables.split("counter packets ").skip(1);
        let counts = counts.map(|text| text.split(' ').next().unwrap().parse::<u64>());
        counts.map(Result::unwrap).sum()
    }

    /// Returns the number of packets that the node's stack forwards during [`REQUESTS`] requests.
    fn count_packets_through_stack(&self, stream: &mut TcpStream) -> u64 {
        let before = self.count_forwarded_packets();
        for _ in 0..REQUESTS {
            ask(stream).unwrap();
        }
        self.count_forwarded_packets() - before
    }

    fn wait_for_bypass(&self, stream: &mut TcpStream) {
        wait_until("most packets bypass the stack", || {
            self.count_packets_through_stack(stream) < REQUESTS / 10
        });
    }

    /// Checks that the packets bypass the stack, and that a new rule still stops them within 2 s.
    fn assert_bypass_follows_rules(&self, cluster_ip: IpAddr) {
        let mut stream = self.connect(cluster_ip);
        self.wait_for_bypass(&mut stream);
        let (began, client) = (Instant::now(), stream.local_addr().unwrap());
        while began.elapsed() < Duration::from_secs(2) {
            assert_eq!(ask(&mut stream).unwrap(), client.ip());
        }
        let port = client.port();
        self.add_rules(&format!(
            "insert rule inet watch forward tcp sport {port} drop"
        ));
        let ruled_at = Instant::now();
        let timeout = Some(Duration::from_millis(500));
        stream.set_read_timeout(timeout).unwrap();
        while ask(&mut stream).is_ok() {
            assert!(ruled_at.elapsed() < Duration::from_secs(2), "{client}");
        }
    }

    /// Aborts a connection of which conntrack has missed more than half the sequence space. The pods swap their
    /// roles, because the server's port is taken.
    fn assert_reset_arrives_after_long_bypass(&self) {
        const MEBIBYTES: usize = 2_200;
        let bind = || TcpListener::bind((self.client.address, TARGET_PORT));
        let listener = self.lab.netns(&self.client.name).run_inside(bind);
        let listener = listener.unwrap().unwrap();
        self.lab.set_backend(self.client.address, NODE);
        let frontend = (CLUSTER_IP, 80).into();
        let mut sender = probe::connect(self.lab.netns(&self.server.name), 0, frontend).unwrap();
        let mut receiver = listener.accept().unwrap().0;
        receiver.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        sender.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        sender.set_nodelay(true).unwrap();
        wait_until("most packets bypass the stack", || {
            let before = self.count_forwarded_packets();
            for _ in 0..REQUESTS {
                sender.write_all(b"?").unwrap();
                receiver.read_exact(&mut [0]).unwrap();
            }
            self.count_forwarded_packets() - before < REQUESTS / 10
        });
        let (chunk, mut buffer) = (vec![0; 1 << 20], vec![0; 1 << 20]);
        thread::scope(|scope| {
            scope.spawn(|| (0..MEBIBYTES).for_each(|_| sender.write_all(&chunk).unwrap()));
            (0..MEBIBYTES).for_each(|_| receiver.read_exact(&mut buffer).unwrap());
        });
        let socket = socket2::Socket::from(sender);
        socket.set_linger(Some(Duration::ZERO)).unwrap();
        drop(socket);
        let error = receiver.read(&mut buffer).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}

/// Returns the address with which the backend sees the client.
fn ask(stream: &mut TcpStream) -> io::Result<IpAddr> {
    stream.write_all(b"?")?;
    let mut answer = [0; 99];
    let len = stream.read(&mut answer)?;
    let answer = str::from_utf8(&answer[..len]).unwrap();
    Ok(answer.split(' ').nth(1).unwrap().parse().unwrap())
}

#[test]
fn a_busy_connection_between_bridged_pods_skips_the_stack_until_a_rule_drops_it() {
    let pods = TwoPods::on_bridge(IpFamilies::DualStack, &[]);
    for cluster_ip in pods.lab.map_to_families(CLUSTER_IP) {
        pods.assert_bypass_follows_rules(cluster_ip);
    }
}

#[test]
fn a_busy_connection_between_routed_pods_skips_the_stack_but_obeys_rules_and_gets_its_reset() {
    let pods = TwoPods::routed();
    pods.assert_bypass_follows_rules(CLUSTER_IP.into());
    pods.assert_reset_arrives_after_long_bypass();
}

#[test]
fn masquerading_and_a_bandwidth_limit_keep_the_packets_between_pods_in_the_stack() {
    let pods = TwoPods::routed();
    let mut stream = pods.connect(CLUSTER_IP);
    for pod in [&pods.client, &pods.server] {
        pods.wait_for_bypass(&mut stream);
        let qdisc = |change: &str| {
            let command = format!("tc qdisc {change} dev {}", pods.find_veth(pod));
            let limit = "root tbf rate 1gbit burst 1mb latency 25ms";
            pods.node().run_shell(&format!("{command} {limit}"))
        };
        qdisc("add").unwrap();
        wait_until("the packets pass the limit", || {
            pods.count_packets_through_stack(&mut stream) >= REQUESTS
        });
        qdisc("del").unwrap();
    }

    pods.add_rules(
        "table ip hide { chain out { type nat hook postrouting priority 90; masquerade; }; }",
    );
    let mut stream = pods.connect(CLUSTER_IP);
    let (began, first) = (Instant::now(), ask(&mut stream).unwrap());
    assert_ne!(first, pods.client.address);
    while began.elapsed() < Duration::from_secs(2) {
        assert!(pods.count_packets_through_stack(&mut stream) >= 2 * REQUESTS);
    }
}

#[test]
fn the_local_path_stack_turns_the_bypass_between_pods_off() {
    let pods = TwoPods::on_bridge(IpFamilies::default(), &["--local-path", "stack"]);
    let (mut stream, began) = (pods.connect(CLUSTER_IP), Instant::now());
    while began.elapsed() < Duration::from_secs(2) {
        assert!(pods.count_packets_through_stack(&mut stream) >= 2 * REQUESTS);
    }
}

//! Nodes in separate subnets behind a router that spreads connections over them by ECMP.

use std::{
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{BirdRouter, Cluster, IpFamilies, PodKind, Protocol, ServiceSpec, Topology};

use crate::support::{
    group::GroupBuilder,
    probe,
    scene::{assert_contains_all, cli_json, json_rows, wait_until},
};

/// The number of long-lived connections that the test keeps open.
const CONNECTIONS: usize = 1_000;
/// The machine between the nodes' subnets.
const ROUTER: &str = "lan";

/// The manifest of an IPv6 Service for the same pods. The test appends the endpoints.
const IPV6_SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: six}
spec:
  type: LoadBalancer
  externalTrafficPolicy: POLICY
  ipFamilies: [IPv6]
  ports: [{name: t, port: 80}, {name: u, port: 80, protocol: UDP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: six-1, labels: {kubernetes.io/service-name: six}}
addressType: IPv6
ports: [{name: t, port: 3000}, {name: u, port: 3000, protocol: UDP}]
endpoints:
";

/// Returns the IPv4 and the IPv6 frontend of the pods.
fn frontends() -> [SocketAddr; 2] {
    ["10.99.7.0:80", "[fd00:99::]:80"].map(|text| text.parse().unwrap())
}

struct RoutedSite {
    cluster: Cluster,
    router: BirdRouter,
}

impl RoutedSite {
    /// Starts the router, and an agent on every node but the last, which joins later.
    fn start(nodes: u8) -> Self {
        Self::start_with_traffic_policy(nodes, "Cluster")
    }

    fn start_with_traffic_policy(nodes: u8, policy: &str) -> Self {
        let mut topology = Topology::routed(nodes).with_ip_families(IpFamilies::DualStack);
        topology.add_pods("nest-server", PodKind::EchoDualStack, 3000, 6);
        let last = topology.nodes.last().unwrap().name.clone();
        let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000);
        let service = service
            .with_annotation("metallb.io/allow-shared-ip", "web")
            .with_spec_field("externalTrafficPolicy", policy);
        let datagrams = ServiceSpec {
            name: "datagrams".to_owned(),
            ..service.clone().with_protocol(Protocol::Udp)
        };
        let services = match policy {
            // Services with this policy share an address only if they have the same selector.
            "Local" => vec![service],
            _ => vec![service, datagrams],
        };
        let mut ipv6_manifest = IPV6_SERVICE.replace("POLICY", policy);
        for pod in topology.pods.iter().filter(|pod| pod.node != last) {
            let (ip, node) = (IpFamilies::Ipv6.primary_address(pod.address), &pod.node);
            ipv6_manifest += &format!("- {{addresses: ['{ip}'], nodeName: {node}}}\n");
        }
        let cluster = GroupBuilder::from_topology(topology)
            .with_services(services)
            .without_node(&last)
            .start();
        cluster
            .manifests()
            .write_file("six.yaml", &ipv6_manifest)
            .unwrap();
        let router = BirdRouter::start(&cluster).unwrap();
        Self { cluster, router }
    }

    /// Waits until the router has `count` ECMP next hops for both VIPs.
    fn wait_for_next_hops(&self, count: usize) {
        wait_until(&format!("the router has {count} next hops"), || {
            let next_hops =
                |to: SocketAddr| self.router.count_next_hops(&self.cluster, to.ip()).unwrap();
            frontends().map(next_hops) == [count; 2]
        });
    }

    /// Waits until the first nodes reach all pods without NAT. A new Service uses it until a pod's node has
    /// loaded the Service, and a connection of that time depends on the node that has translated it.
    fn wait_for_dsr(&self) {
        let (_, first_nodes) = self.cluster.lab().topology().nodes.split_last().unwrap();
        for node in first_nodes {
            let agent = self.cluster.agent(&node.name).unwrap();
            wait_until(&format!("{} uses no NAT", node.name), || {
                let backends = cli_json(agent, "backends");
                json_rows(&backends).iter().all(|row| row["mode"] != "nat")
            });
        }
    }

    /// Asserts that requests larger than the MTU arrive, although encapsulation between nodes
    /// lowers the MTU further. TCP is tested a second time with ICMP errors blocked at the client,
    /// as behind many firewalls.
    fn assert_large_requests_work(&self) {
        let client = self.cluster.lab().netns("client");
        let [ipv4, ipv6] = frontends();
        // Routers do not fragment IPv6, so the first datagram is lost. The client then learns the
        // path MTU and fragments by itself.
        let echo = |port, to| probe::echo_datagram(client, port, to, 4_000, Duration::from_secs(2));
        let lost = (20_000..20_020).filter(|port| echo(*port, ipv6).is_err());
        assert_eq!(lost.count(), 1);
        client.run_shell("ip -6 route flush cache").unwrap();
        let drop_icmp_errors =
            "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop";
        for rule in ["continue", drop_icmp_errors] {
            let table = format!(
                "table inet deaf {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
            );
            client.run_with_stdin("nft", &["-f", "-"], &table).unwrap();
            let connect = |n: usize| probe::connect(client, 0, frontends()[n % 2]).unwrap();
            probe::assert_echoes((0..40).map(connect), 50_000);
        }
        // IPv4 senders that do not set DF get no ICMP error, so the node has to fragment their
        // packets.
        let pods: Vec<_> = (20_000..20_020).map(|port| echo(port, ipv4)).collect();
        assert!(pods.iter().all(Result::is_ok), "{pods:?}");
    }

    /// Asserts that a node sends no BGP update while it is cut off from gossip, nor during its
    /// listening period after it rejoins.
    fn assert_routes_survive_gossip_outage(&self) {
        let agent = self.cluster.agent("nuc01").unwrap();
        let status = || agent.run_cli_json(&["status"]).unwrap();
        let updates = || status()["routers"][0]["messages"]["sent"]["updates"].as_u64();
        let wait_for_ready_members = |count: usize| {
            wait_until(&format!("nuc01 sees {count} ready nodes"), || {
                let status = status();
                let members = status["gossip"]["members"].as_object().unwrap().values();
                members.filter(|member| member["state"] == "ready").count() == count
            });
        };
        let (before, node) = (updates().unwrap(), self.cluster.lab().netns("nuc01"));
        let table = "table ip deaf { chain in { type filter hook input priority 0; \
                     udp dport 7947 drop; }; }";
        node.run_with_stdin("nft", &["-f", "-"], table).unwrap();
        wait_for_ready_members(1);
        node.run_shell("nft delete table ip deaf").unwrap();
        wait_for_ready_members(3);
        assert_eq!(updates(), Some(before));
    }

    fn open_connections(&self) -> Vec<(String, TcpStream)> {
        let client = self.cluster.lab().netns("client");
        let connect = |n: usize| {
            let mut stream = probe::connect(client, 0, frontends()[n % 2]).unwrap();
            (probe::query_pod_name(&mut stream).unwrap(), stream)
        };
        (0..CONNECTIONS).map(connect).collect()
    }

    /// Asserts that every connection is still served by its original pod.
    #[track_caller]
    fn assert_open(&self, connections: &mut [(String, TcpStream)], when: &str) {
        let broken = connections.iter_mut().filter_map(|(pod, stream)| {
            let answer = probe::query_pod_name(stream);
            let is_open = answer.as_ref().is_ok_and(|name| name == pod);
            (!is_open).then(|| {
                // The retransmissions tell lost packets from a server that was only slow.
                let ss = format!("ss -Htino sport = :{}", stream.local_addr().unwrap().port());
                let socket = self.cluster.lab().netns("client").run_shell(&ss);
                format!("{stream:?} to {pod}: {answer:?}, {socket:?}")
            })
        });
        let broken: Vec<_> = broken.take(5).collect();
        assert!(
            broken.is_empty(),
            "{when}: {broken:#?}\n{}",
            self.describe_agents()
        );
    }

    /// Returns each agent's log, and its status with the counts of dropped packets.
    fn describe_agents(&self) -> String {
        let nodes = self.cluster.lab().topology().nodes.iter();
        let descriptions = nodes.map(|node| {
            let agent = self.cluster.agent(&node.name).unwrap();
            let status = agent
                .run_cli(&["status"])
                .unwrap_or_else(|error| error.to_string());
            format!("{}:\n{}{status}\n", node.name, agent.read_log())
        });
        descriptions.collect()
    }
}

#[test]
fn connections_survive_changes_of_the_routers_ecmp_next_hops() {
    let site = RoutedSite::start(4);
    site.wait_for_next_hops(3);
    site.wait_for_dsr();
    let mut connections = site.open_connections();
    site.assert_open(&mut connections, "before any change");
    site.assert_large_requests_work();
    let agent = site.cluster.agent("nuc01").unwrap();
    let explained = (20_000..20_030).map(|port| {
        let client = format!("192.168.1.2:{port}");
        agent
            .run_cli_json(&["explain", &client, "10.99.7.0:80"])
            .unwrap()
    });
    let mut tunnel_endpoints =
        explained.filter_map(|explanation| Some(explanation["inside"][1].as_str()?.to_owned()));
    assert!(
        tunnel_endpoints.any(|endpoint| endpoint == "192.168.102.2:6080"),
        "to nuc02"
    );
    site.cluster.add_node("nuc04").unwrap();
    site.wait_for_next_hops(4);
    site.assert_open(&mut connections, "after a node has joined");
    let logged = agent.read_log().len();
    // Stopping the agent withdraws the node's routes, but its pods keep running.
    site.cluster.agent("nuc02").unwrap().stop().unwrap();
    site.wait_for_next_hops(3);
    site.assert_open(&mut connections, "after a node has withdrawn its routes");
    site.cluster.agent("nuc02").unwrap().restart().unwrap();
    site.wait_for_next_hops(4);
    site.assert_open(&mut connections, "after the node has advertised them again");
    let nat_fallback_warning = "node nuc02 has no address that DSR can forward packets to";
    assert!(
        !agent.read_log()[logged..].contains(nat_fallback_warning),
        "no NAT fallback while nuc02 restarts"
    );
    let is_on_live_node = |(pod, _): &(String, TcpStream)| {
        let pod = site.cluster.lab().pod(pod).spec();
        pod.node != "nuc03"
    };
    let (mut surviving, gone): (Vec<_>, Vec<_>) =
        connections.into_iter().partition(is_on_live_node);
    assert!(!gone.is_empty());
    site.cluster.freeze_node("nuc03").unwrap();
    site.wait_for_next_hops(3);
    site.assert_open(&mut surviving, "after a node has failed");
    site.assert_routes_survive_gossip_outage();
}

#[test]
fn maintenance_withdraws_the_routes_of_any_node_but_the_last() {
    let site = RoutedSite::start(3);
    site.wait_for_next_hops(2);
    site.wait_for_dsr();
    let mut connections = site.open_connections();
    let [first, second] = ["nuc01", "nuc02"].map(|node| site.cluster.agent(node).unwrap());
    first.run_cli(&["maintenance", "on"]).unwrap();
    site.wait_for_next_hops(1);
    site.assert_open(&mut connections, "in maintenance");
    let refusal = second.run_cli(&["maintenance", "on"]).unwrap_err();
    assert_contains_all(&refusal.to_string(), &["no other node can take"]);
    first.run_cli(&["maintenance", "off"]).unwrap();
    site.wait_for_next_hops(2);
    site.assert_open(&mut connections, "after the maintenance");
}

#[test]
fn mode_dsr_falls_back_to_nat_while_the_tunnel_to_a_node_is_blocked() {
    let site = RoutedSite::start(3);
    site.wait_for_next_hops(2);
    let agent = site.cluster.agent("nuc01").unwrap();
    let wait_for_mode = |mode: &str| {
        wait_until(&format!("nuc02 is reached by {mode}"), || {
            let backends = cli_json(agent, "backends");
            let rows = json_rows(&backends).iter();
            let modes = rows
                .filter(|row| row["node"] == "nuc02")
                .map(|row| &row["mode"]);
            let modes: Vec<_> = modes.collect();
            !modes.is_empty() && modes.iter().all(|used| *used == mode)
        });
    };
    wait_for_mode("dsr");
    let router = site.cluster.lab().netns(ROUTER);
    let table = "table inet deaf { chain through { type filter hook forward priority 0; \
                 udp dport 6080 drop; }; }";
    router.run_with_stdin("nft", &["-f", "-"], table).unwrap();
    wait_for_mode("nat");
    let status = agent.run_cli(&["status"]).unwrap();
    assert_contains_all(&status, &["nuc02 does not answer the probes"]);
    // A joining node draws no clients before it knows whether its tunnels work.
    site.cluster.add_node("nuc03").unwrap();
    site.wait_for_next_hops(3);
    let backends = cli_json(site.cluster.agent("nuc03").unwrap(), "backends");
    assert!(
        json_rows(&backends).iter().all(|row| row["mode"] != "dsr"),
        "{backends}"
    );
    router.run_shell("nft delete table inet deaf").unwrap();
    wait_for_mode("dsr");
}

#[test]
fn path_mtu_discovery_works_with_the_policy_local_whichever_node_gets_the_error() {
    let site = RoutedSite::start_with_traffic_policy(4, "Local");
    site.wait_for_next_hops(3);
    let lab = site.cluster.lab();
    let client = lab.topology().machine_address("client").unwrap();
    let port = lab.switch_port_name("client").unwrap();
    for address in IpFamilies::DualStack.map_address(client) {
        let narrow = format!("route add {address} dev {port} mtu lock 1280");
        lab.netns(ROUTER).run_ip_batch(&narrow).unwrap();
    }
    // All errors reach the node in the middle, so they are relayed in both directions.
    let middle = IpFamilies::DualStack.map_address(site.cluster.node_address("nuc02").unwrap());
    for ((family, protocol), node) in [("-4", 1), ("-6", 58)].into_iter().zip(middle) {
        let commands = format!(
            "ip {family} route add default via {node} table 7
             ip {family} rule add ipproto {protocol} to {} lookup 7",
            frontends()[usize::from(node.is_ipv6())].ip()
        );
        lab.netns(ROUTER).run_shell(&commands).unwrap();
    }
    for frontend in frontends().repeat(8) {
        // A pod that has learned the MTU would need no error.
        for pod in &lab.topology().pods {
            let flush = "ip route flush cache; ip -6 route flush cache";
            lab.netns(&pod.name).run_shell(flush).unwrap();
        }
        let stream = probe::connect(lab.netns("client"), 0, frontend).unwrap();
        probe::assert_echoes([stream], 20_000);
    }
}

//! Nodes in networks of their own, and a router that spreads connections over them by their ports.

use std::{
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{Cluster, IpFamilies, PodKind, Protocol, Router, ServiceSpec, Topology};

use crate::{
    probe,
    scene::{cluster_options, wait},
};

/// Connections that stay open.
const CONNECTIONS: usize = 1_000;

/// The same pods over IPv6.
const SIX: &str = "\
apiVersion: v1
kind: Service
metadata: {name: six}
spec:
  type: LoadBalancer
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

/// Where clients find the pods, in each family.
fn frontends() -> [SocketAddr; 2] {
    ["10.99.7.0:80", "[fd00:99::]:80"].map(|it| it.parse().unwrap())
}

struct Site {
    cluster: Cluster,
    router: Router,
}

impl Site {
    /// An agent on every node but the last, which is to join.
    fn start(nodes: u8) -> Self {
        let mut topology = Topology::routed(nodes).with_ip_families(IpFamilies::DualStack);
        topology.add_pods("nest-server", PodKind::EchoDual, 3000, 6);
        let last = topology.nodes.last().unwrap().name.clone();
        let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000);
        let service = service.annotated("metallb.io/allow-shared-ip", "web");
        let datagrams = ServiceSpec {
            name: "datagrams".to_owned(),
            ..service.clone().over(Protocol::Udp)
        };
        let options = cluster_options().services([service, datagrams]);
        let options = options.without(&last);
        let mut six = SIX.to_owned();
        for pod in topology.pods.iter().filter(|it| it.node != last) {
            let (ip, node) = (IpFamilies::Ipv6.primary(pod.address), &pod.node);
            six += &format!("- {{addresses: ['{ip}'], nodeName: {node}}}\n");
        }
        let cluster = Cluster::start(topology, &options).unwrap();
        cluster.manifests().write("six.yaml", &six).unwrap();
        let router = Router::start(&cluster).unwrap();
        Self { cluster, router }
    }

    /// Waits until the router leads to the addresses by so many nodes.
    fn has_ways(&self, count: usize) {
        wait(&format!("the router knows {count} ways"), || {
            let ways = |to: SocketAddr| self.router.ways(&self.cluster, to.ip()).unwrap();
            frontends().map(ways) == [count; 2]
        });
    }

    /// Sends more than fits into a packet, on the way to another node even less does. The second time the
    /// client hears nothing of that by ICMP, as behind many a firewall.
    fn takes_large_requests(&self) {
        let client = self.cluster.lab().node("client");
        let [four, six] = frontends();
        // No router cuts packets of IPv6: the client does, once it has heard of the MTU.
        let echo = |port, to| probe::echo_datagram(client, port, to, 4_000, Duration::from_secs(2));
        let lost = (20_000..20_020).filter(|port| echo(*port, six).is_err());
        assert_eq!(lost.count(), 1);
        client.sh("ip -6 route flush cache").unwrap();
        let deaf = "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop";
        for rule in ["continue", deaf] {
            let table = format!(
                "table inet deaf {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
            );
            client.feed("nft", &["-f", "-"], &table).unwrap();
            let connect = |n: usize| probe::connect(client, 0, frontends()[n % 2]).unwrap();
            probe::assert_echoes((0..40).map(connect), 50_000);
        }
        // Nobody else tells senders who leave it to routers to cut their packets.
        let pods: Vec<_> = (20_000..20_020).map(|port| echo(port, four)).collect();
        assert!(pods.iter().all(Result::is_ok), "{pods:?}");
    }

    /// A node that was alone listens when it meets the others again. Its routes stay meanwhile.
    fn keeps_routes_without_gossip(&self) {
        let agent = self.cluster.agent("nuc01").unwrap();
        let status = || agent.json(&["status"]).unwrap();
        let updates = || status()["routers"][0]["messages"]["sent"]["updates"].as_u64();
        let are_ready = |count: usize| {
            wait(&format!("it knows {count} ready nodes"), || {
                let status = status();
                let members = status["gossip"]["members"].as_object().unwrap().values();
                members.filter(|it| it["state"] == "ready").count() == count
            });
        };
        let (before, node) = (updates().unwrap(), self.cluster.lab().node("nuc01"));
        let table = "table ip deaf { chain in { type filter hook input priority 0; \
                     udp dport 7947 drop; }; }";
        node.feed("nft", &["-f", "-"], table).unwrap();
        are_ready(1);
        node.sh("nft delete table ip deaf").unwrap();
        are_ready(3);
        assert_eq!(updates(), Some(before));
    }

    fn connect(&self) -> Vec<(String, TcpStream)> {
        let client = self.cluster.lab().node("client");
        let one = |n: usize| {
            let mut stream = probe::connect(client, 0, frontends()[n % 2]).unwrap();
            (probe::who(&mut stream).unwrap(), stream)
        };
        (0..CONNECTIONS).map(one).collect()
    }
}

/// Each connection's pod still answers on it.
#[track_caller]
fn assert_open(connections: &mut [(String, TcpStream)], when: &str) {
    let broken = connections.iter_mut().filter_map(|(pod, stream)| {
        let answer = probe::who(stream);
        let is_open = answer.as_ref().is_ok_and(|it| it == pod);
        (!is_open).then(|| format!("{stream:?} to {pod}: {answer:?}"))
    });
    let broken: Vec<_> = broken.take(5).collect();
    assert!(broken.is_empty(), "{when}: {broken:#?}");
}

#[test]
fn connections_outlive_every_change_of_the_routers_mind() {
    let site = Site::start(4);
    site.has_ways(3);
    let mut connections = site.connect();
    assert_open(&mut connections, "at rest");
    site.takes_large_requests();
    let agent = site.cluster.agent("nuc01").unwrap();
    let explained = (20_000..20_030).map(|port| {
        let client = format!("192.168.1.2:{port}");
        agent.json(&["explain", &client, "10.99.7.0:80"]).unwrap()
    });
    let mut inside = explained.filter_map(|it| Some(it["inside"][1].as_str()?.to_owned()));
    assert!(inside.any(|it| it == "192.168.102.2:6080"), "to nuc02");
    site.cluster.join("nuc04").unwrap();
    site.has_ways(4);
    assert_open(&mut connections, "after a node has come");
    let logged = agent.log().len();
    // Its pods go on.
    site.cluster.agent("nuc02").unwrap().stop().unwrap();
    site.has_ways(3);
    assert_open(&mut connections, "after one is not used any more");
    site.cluster.agent("nuc02").unwrap().restart().unwrap();
    site.has_ways(4);
    assert_open(&mut connections, "after that is used again");
    let by_nat = "node nuc02 has no address that packets can be handed over to";
    assert!(!agent.log()[logged..].contains(by_nat), "while it started");
    let is_there = |(pod, _): &(String, TcpStream)| {
        let pod = site.cluster.lab().pod(pod).spec();
        pod.node != "nuc03"
    };
    let (mut there, gone): (Vec<_>, Vec<_>) = connections.into_iter().partition(is_there);
    assert!(!gone.is_empty());
    site.cluster.freeze("nuc03").unwrap();
    site.has_ways(3);
    assert_open(&mut there, "after one has died");
    site.keeps_routes_without_gossip();
}

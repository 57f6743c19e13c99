//! Nodes that hand packets over to each other, and answer clients themselves.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{Agent, AgentOptions, Algorithm, Cluster, OwnerChoice, Topology};

use crate::{
    capture::Capture,
    probe,
    scene::{
        NODE, PodSpec, URL, VIP, assert_everyone, assert_in_turn, cluster_options, json, naru,
        order, rows, services, set_up, text, wait,
    },
};

/// A dedicated source of `nat` flows.
const SOURCE: &str = "192.168.56.60";

/// An agent on every node, of which the first claims the address.
struct Peers(Cluster);

impl Peers {
    fn new(mode: &str, algorithm: Algorithm, args: &[&str]) -> Self {
        let services = services().map(|it| it.by(algorithm).annotated("naru.dev/mode", mode));
        let options = cluster_options().owner(OwnerChoice::First);
        let options = options.services(services);
        let options = options.args(args.iter().copied());
        Self(Cluster::start(Topology::nuc(), &options).unwrap())
    }

    fn pods(&self) -> &[PodSpec] {
        &self.0.lab().topology().pods
    }

    /// Packets with this verdict at all hooks of all nodes whose agents run.
    fn verdict(&self, verdict: &str) -> u64 {
        let count = |agent: &Agent| -> u64 {
            let status = json(agent, "status");
            let all = rows(&status["verdicts"]).iter();
            let named = all.filter(|row| row["verdict"] == verdict);
            named.map(|row| row["packets"].as_u64().unwrap()).sum()
        };
        let running = self.0.agents().filter(|agent| agent.is_running());
        running.map(count).sum()
    }

    /// A connection of the client to each pod, as round robin has it.
    fn connections(&self) -> Vec<TcpStream> {
        let client = self.0.lab().node("client");
        let connect = |_| probe::connect(client, 0, probe::at(VIP, 80)).unwrap();
        self.pods().iter().map(connect).collect()
    }

    /// Leaves these endpoints alone, as far as agents run to hear of it.
    fn set_endpoints(&self, pods: &[&PodSpec]) {
        for service in self.0.services() {
            let pods = pods.iter().copied();
            self.0.manifests().endpoints(service, pods).unwrap();
        }
        for agent in self.0.agents().filter(|agent| agent.is_running()) {
            wait("the endpoints are in force", || {
                rows(&json(agent, "backends")).len() == 2 * pods.len()
            });
        }
    }
}

/// The client's ports whose replies crossed the announcing node's cable.
fn crossing(peers: &Peers, streams: Vec<TcpStream>) -> BTreeSet<u16> {
    // The switch's end of it.
    let capture = Capture::on(peers.0.lab().node("lan"), "port0");
    let all = streams.len();
    probe::assert_echoes(streams, 50_000);
    let vip = SocketAddr::from((VIP, 80));
    let packets = capture.packets();
    let requests = packets.iter().filter(|it| SocketAddr::V4(it.dst) == vip);
    assert!(requests.count() >= all, "requests do cross it");
    let replies = packets.iter().filter(|it| SocketAddr::V4(it.src) == vip);
    replies.map(|it| it.dst.port()).collect()
}

#[test]
fn replies_go_straight_to_the_client_and_its_address_is_kept() {
    let generic = &["--attach", "generic"][..];
    for (mode, args) in [("dsr", &[][..]), ("nat", &[]), ("dsr", generic)] {
        let peers = Peers::new(mode, Algorithm::RoundRobin, args);
        let answers = peers.0.lab().client().many(URL, 10).unwrap();
        assert_in_turn(&order(answers), peers.pods());
        let mut streams = peers.connections();
        let mut here = BTreeSet::new();
        for stream in &mut streams {
            let (pod, seen) = probe::seen_as(stream);
            let own = stream.local_addr().unwrap();
            let is_here = peers.0.lab().pod(&pod).spec().node == NODE;
            assert_eq!(seen == own, mode == "dsr" || is_here, "{pod} {mode}");
            here.extend(is_here.then_some(own.port()));
        }
        let all = streams.len();
        let crossing = crossing(&peers, streams);
        if mode == "dsr" {
            assert_eq!(crossing, here, "those of pods on the node, and no others");
            assert!(peers.verdict("forward_dsr") > 0);
            assert_eq!(peers.verdict("forward_nat"), 0);
        } else {
            assert_eq!(crossing.len(), all, "this is what nat does");
        }
    }
}

#[test]
fn a_client_on_a_backend_s_node_is_served_by_all_pods() {
    let peers = Peers::new("dsr", Algorithm::RoundRobin, &[]);
    let nuc02 = peers.0.lab().node("nuc02");
    let served = probe::who_from(nuc02, 20_000..20_010, probe::at(VIP, 80));
    assert_everyone(&served, peers.pods());
    assert!(peers.verdict("forward_nat") > 0, "to the pods beside it");
    assert!(peers.verdict("forward_dsr") > 0, "to those of nuc03");
}

#[test]
fn every_pod_takes_its_share_by_maglev_over_udp_too() {
    let peers = Peers::new("dsr", Algorithm::Maglev, &[]);
    let client = peers.0.lab().node("client");
    let asked = probe::ask_from(client, 20_000..20_100, probe::at(VIP, 80));
    assert_everyone(&asked, peers.pods());
    assert_eq!(peers.verdict("not_here"), 0);
}

#[test]
fn connections_outlive_the_agents_and_a_change_elsewhere() {
    let peers = Peers::new("dsr", Algorithm::RoundRobin, &[]);
    let mut streams = peers.connections();
    let mut served = || -> Vec<String> {
        let pods = streams.iter_mut().map(probe::who);
        pods.map(Result::unwrap_or_default).collect()
    };
    let before = served();
    assert_everyone(&before, peers.pods());
    peers.0.agents().for_each(|agent| agent.kill().unwrap());
    assert_eq!(served(), before);
    peers.0.agents().for_each(|agent| agent.restart().unwrap());
    // One pod of nuc02 goes; its neighbour's connections stay.
    let all = peers.pods().iter();
    let gone = all.clone().find(|pod| pod.node == "nuc02").unwrap();
    peers.set_endpoints(&all.filter(|pod| *pod != gone).collect::<Vec<_>>());
    for (now, pod) in served().iter().zip(&before) {
        assert!(now == pod || *pod == gone.name, "{pod} became {now}");
    }
}

#[test]
fn a_node_that_lost_its_pods_sends_nothing_on() {
    let peers = Peers::new("dsr", Algorithm::RoundRobin, &[]);
    // The client knows by then where the address is. nuc01 is not told of what follows.
    peers.connections();
    peers.0.agent(NODE).unwrap().kill().unwrap();
    let here = peers.pods().iter().filter(|pod| pod.node == NODE);
    let here: Vec<_> = here.collect();
    peers.set_endpoints(&here);
    let client = peers.0.lab().node("client");
    let patience = Duration::from_millis(1_500);
    let connect = |_: &_| probe::connect_within(client, 0, probe::at(VIP, 80), patience);
    let failed = peers.pods().iter().map(connect).filter(Result::is_err);
    assert_eq!(failed.count(), peers.pods().len() - here.len());
    assert!(peers.verdict("not_here") > 0);
    let forwarded = ["forward_nat", "forward_dsr"].map(|it| peers.verdict(it));
    assert_eq!(forwarded, [0, 0]);
}

#[test]
fn thirty_thousand_flows_to_one_backend_by_a_dedicated_source() {
    let mut topology = Topology::nuc();
    topology.pods.retain(|pod| pod.node == "nuc02");
    topology.pods.truncate(1);
    let (lab, manifests) = set_up(topology);
    // With room for all of them.
    let options = AgentOptions::new(naru()).manifests(&manifests);
    let options = options.args(["--snat-address", SOURCE]);
    let agent = lab.agent(NODE, options).unwrap();
    let (client, vip) = (lab.node("client"), probe::at(VIP, 80));
    // Over UDP: an answered flow stays for two minutes, whoever closes a socket.
    let ports = 2_000..32_000;
    let asked = probe::ask_from(client, ports.clone(), vip);
    assert_everyone(&asked, &lab.topology().pods);
    let flows = json(&agent, "flows --limit 100000");
    let flows = rows(&flows["flows"]);
    assert_eq!(flows.len(), ports.len());
    let sources = flows.iter().map(|flow| text(flow, "snat"));
    let sources: BTreeSet<SocketAddr> = sources.map(|it| it.parse().unwrap()).collect();
    assert_eq!(sources.len(), flows.len(), "a port for each");
    assert!(sources.iter().all(|it| it.ip().to_string() == SOURCE));
    // Those that began it all are served on, and so is a connection.
    probe::ask_from(client, 2_000..2_100, vip);
    let mut stream = probe::connect(client, 0, vip).unwrap();
    let (_, source) = probe::seen_as(&mut stream);
    assert_eq!(source.ip().to_string(), SOURCE);
    client.sh(&format!("ping -c1 -W1 {SOURCE}")).unwrap();
}

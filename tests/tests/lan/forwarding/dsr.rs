//! Direct server return (DSR): the VIP's owner forwards requests to the backend's node, which
//! replies straight to the client.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use naru_lab::{Agent, AgentOptions, Algorithm, Cluster, Topology};

use crate::support::{
    capture::Capture,
    group::{GroupBuilder, wait_for_stable_owner},
    probe,
    scene::{
        NATIVE_XDP_ARGS, NODE, PodSpec, URL, VIP, assert_round_robin, assert_same_pods, build_lab,
        cli_json, json_rows, naru_binary, responder_names, services, string_field, wait_until,
    },
};

/// A dedicated SNAT address for flows in `nat` mode.
const SNAT_ADDRESS: &str = "192.168.56.60";

/// A cluster with an agent on every node, in which the first node owns the VIP.
struct DsrCluster(Cluster);

impl DsrCluster {
    fn new(mode: &str, algorithm: Algorithm, args: &[&str]) -> Self {
        let services = services().map(|service| {
            service
                .with_algorithm(algorithm)
                .with_annotation("naru.dev/mode", mode)
        });
        let group = GroupBuilder::tutorial()
            .with_static_owner()
            .with_services(services);
        Self(group.with_agent_args(args.iter().copied()).start())
    }

    fn pods(&self) -> &[PodSpec] {
        &self.0.lab().topology().pods
    }

    /// Returns the number of packets with this verdict, summed over all hooks of all running
    /// agents.
    fn verdict_count(&self, verdict: &str) -> u64 {
        let count = |agent: &Agent| -> u64 {
            let status = cli_json(agent, "status");
            let verdicts = json_rows(&status["verdicts"]).iter();
            let matching = verdicts.filter(|row| row["verdict"] == verdict);
            matching.map(|row| row["packets"].as_u64().unwrap()).sum()
        };
        let running = self.0.agents().filter(|agent| agent.is_running());
        running.map(count).sum()
    }

    /// Opens as many client connections as there are pods. With round robin, each pod gets one.
    fn connect_to_each_pod(&self) -> Vec<TcpStream> {
        let client = self.0.lab().netns("client");
        let connect = |_| probe::connect(client, 0, probe::socket_addr(VIP, 80)).unwrap();
        self.pods().iter().map(connect).collect()
    }

    /// Replaces the endpoints of all Services, and waits until every running agent has applied the
    /// change.
    fn set_endpoints(&self, pods: &[&PodSpec]) {
        for service in self.0.services() {
            let pods = pods.iter().copied();
            self.0.manifests().write_endpoints(service, pods).unwrap();
        }
        for agent in self.0.agents().filter(|agent| agent.is_running()) {
            wait_until("the endpoints are applied", || {
                json_rows(&cli_json(agent, "backends")).len() == 2 * pods.len()
            });
        }
    }
}

/// Sends traffic on `streams`, and returns the client ports whose replies crossed the link of the
/// VIP's owner.
fn ports_replied_via_owner(cluster: &DsrCluster, streams: Vec<TcpStream>) -> BTreeSet<u16> {
    // Capture on the switch port of the owner's link.
    let capture = Capture::start_on_device(cluster.0.lab().netns("lan"), "port0");
    let stream_count = streams.len();
    probe::assert_echoes(streams, 50_000);
    let vip = SocketAddr::from((VIP, 80));
    let packets = capture.into_ipv4_packets();
    let requests = packets
        .iter()
        .filter(|packet| SocketAddr::V4(packet.dst) == vip);
    assert!(
        requests.count() >= stream_count,
        "requests must cross the owner's link"
    );
    let replies = packets
        .iter()
        .filter(|packet| SocketAddr::V4(packet.src) == vip);
    replies.map(|packet| packet.dst.port()).collect()
}

#[test]
fn dsr_replies_bypass_the_vip_owner_and_pods_see_the_client_address() {
    let native = &NATIVE_XDP_ARGS[..];
    for (mode, args) in [("dsr", &[][..]), ("nat", &[]), ("dsr", native)] {
        let cluster = DsrCluster::new(mode, Algorithm::RoundRobin, args);
        let answers = cluster.0.lab().client().get_many(URL, 10).unwrap();
        assert_round_robin(&responder_names(answers), cluster.pods());
        let mut streams = cluster.connect_to_each_pod();
        let mut local_pod_ports = BTreeSet::new();
        for stream in &mut streams {
            let (pod, source) = probe::query_pod_and_source(stream);
            let client_address = stream.local_addr().unwrap();
            let is_local = cluster.0.lab().pod(&pod).spec().node == NODE;
            assert_eq!(
                source == client_address,
                mode == "dsr" || is_local,
                "{pod} {mode}"
            );
            local_pod_ports.extend(is_local.then_some(client_address.port()));
        }
        let stream_count = streams.len();
        let via_owner = ports_replied_via_owner(&cluster, streams);
        if mode == "dsr" {
            assert_eq!(
                via_owner, local_pod_ports,
                "only local pods reply via the owner"
            );
            assert!(cluster.verdict_count("forward_dsr") > 0);
            assert_eq!(cluster.verdict_count("forward_nat"), 0);
        } else {
            assert_eq!(
                via_owner.len(),
                stream_count,
                "in nat mode all replies pass the owner"
            );
        }
    }
}

#[test]
fn a_client_on_a_backend_node_reaches_all_pods_in_dsr_mode() {
    let cluster = DsrCluster::new("dsr", Algorithm::RoundRobin, &[]);
    let nuc02 = cluster.0.lab().netns("nuc02");
    let served = probe::tcp_responders(nuc02, 20_000..20_010, probe::socket_addr(VIP, 80));
    assert_same_pods(&served, cluster.pods());
    assert!(
        cluster.verdict_count("forward_nat") > 0,
        "NAT to pods on the client's node"
    );
    assert!(
        cluster.verdict_count("forward_dsr") > 0,
        "DSR to pods on nuc03"
    );
}

#[test]
fn dsr_connections_survive_agent_restarts_and_the_removal_of_another_pod() {
    let cluster = DsrCluster::new("dsr", Algorithm::RoundRobin, &[]);
    let mut streams = cluster.connect_to_each_pod();
    let mut served = || -> Vec<String> {
        let pods = streams.iter_mut().map(probe::query_pod_name);
        pods.map(Result::unwrap_or_default).collect()
    };
    let before = served();
    assert_same_pods(&before, cluster.pods());
    cluster.0.agents().for_each(|agent| agent.kill().unwrap());
    assert_eq!(served(), before);
    cluster
        .0
        .agents()
        .for_each(|agent| agent.restart().unwrap());
    // Remove one pod on nuc02. Connections to the other pod on that node must survive.
    let pods = cluster.pods().iter();
    let gone = pods.clone().find(|pod| pod.node == "nuc02").unwrap();
    cluster.set_endpoints(&pods.filter(|pod| *pod != gone).collect::<Vec<_>>());
    for (now, pod) in served().iter().zip(&before) {
        assert!(now == pod || *pod == gone.name, "{pod} became {now}");
    }
}

#[test]
fn a_new_pod_on_a_node_without_an_agent_is_reached_by_nat_until_the_agent_returns() {
    let services = services().map(|service| service.with_annotation("naru.dev/mode", "dsr"));
    let cluster = DsrCluster(GroupBuilder::tutorial().with_services(services).start());
    assert_eq!(wait_for_stable_owner(&cluster.0), "nuc02");
    let pod_on = |node: &str| cluster.pods().iter().find(|pod| pod.node == node).unwrap();
    cluster.set_endpoints(&[pod_on("nuc03")]);
    let [absent, owner] = [NODE, "nuc02"].map(|node| cluster.0.agent(node).unwrap());
    absent.kill().unwrap();
    cluster.set_endpoints(&[pod_on(NODE), pod_on("nuc03")]);
    let wait_for_modes = |expected: [&str; 2]| {
        wait_until(&format!("the modes are {expected:?}"), || {
            let backends = cli_json(owner, "backends");
            let rows = json_rows(&backends).iter().take(2);
            rows.map(|row| string_field(row, "mode")).eq(expected)
        });
    };
    wait_for_modes(["nat", "dsr"]);
    let mut streams = cluster.connect_to_each_pod();
    crate::support::finding_queries::wait_for_finding(owner, "dsr-unavailable", "warning");
    absent.restart().unwrap();
    wait_for_modes(["dsr", "dsr"]);
    streams.extend(cluster.connect_to_each_pod());
    probe::assert_echoes(streams, 1_000);
}

#[test]
fn a_node_without_local_pods_drops_dsr_packets_instead_of_forwarding_them_again() {
    let cluster = DsrCluster::new("dsr", Algorithm::RoundRobin, &[]);
    // Let the client resolve the VIP, then kill nuc01's agent so that it misses the endpoint
    // change.
    cluster.connect_to_each_pod();
    cluster.0.agent(NODE).unwrap().kill().unwrap();
    let local_pods = cluster.pods().iter().filter(|pod| pod.node == NODE);
    let local_pods: Vec<_> = local_pods.collect();
    cluster.set_endpoints(&local_pods);
    let client = cluster.0.lab().netns("client");
    let timeout = Duration::from_millis(1_500);
    let connect =
        |_: &_| probe::connect_with_timeout(client, 0, probe::socket_addr(VIP, 80), timeout);
    let failed = cluster.pods().iter().map(connect).filter(Result::is_err);
    assert_eq!(failed.count(), cluster.pods().len() - local_pods.len());
    assert!(cluster.verdict_count("not_here") > 0);
    let forwarded = ["forward_nat", "forward_dsr"].map(|verdict| cluster.verdict_count(verdict));
    assert_eq!(forwarded, [0, 0]);
}

#[test]
fn a_dedicated_snat_address_supports_thirty_thousand_flows_to_one_backend() {
    let mut topology = Topology::three_nodes_five_pods();
    topology.pods.retain(|pod| pod.node == "nuc02");
    topology.pods.truncate(1);
    let (lab, manifests) = build_lab(topology);
    // The table is preallocated, because a resize can lose a reply and this client never retransmits.
    let options = AgentOptions::new(naru_binary()).with_manifests(&manifests);
    let options = options.args(["--snat-address", SNAT_ADDRESS, "--max-flows", "262144"]);
    let agent = lab.start_agent(NODE, options).unwrap();
    let (client, vip) = (lab.netns("client"), probe::socket_addr(VIP, 80));
    // Use UDP: a flow that got a reply stays for two minutes, even after its socket is closed.
    let ports = 2_000..32_000;
    let responders = probe::udp_responders(client, ports.clone(), vip);
    assert_same_pods(&responders, &lab.topology().pods);
    let flows = cli_json(&agent, "flows --limit 100000");
    let flows = json_rows(&flows["flows"]);
    assert_eq!(flows.len(), ports.len());
    let sources = flows.iter().map(|flow| string_field(flow, "snat"));
    let sources: BTreeSet<SocketAddr> = sources.map(|text| text.parse().unwrap()).collect();
    assert_eq!(
        sources.len(),
        flows.len(),
        "each flow has its own SNAT port"
    );
    assert!(
        sources
            .iter()
            .all(|source| source.ip().to_string() == SNAT_ADDRESS)
    );
    // The oldest flows still work, and so does a new TCP connection.
    probe::udp_responders(client, 2_000..2_100, vip);
    let mut stream = probe::connect(client, 0, vip).unwrap();
    let (_, source) = probe::query_pod_and_source(&mut stream);
    assert_eq!(source.ip().to_string(), SNAT_ADDRESS);
    client
        .run_shell(&format!("ping -c1 -W1 {SNAT_ADDRESS}"))
        .unwrap();
}

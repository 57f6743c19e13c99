//! The connectivity matrix: pairs of a client and a Service address, each with the result that
//! Kubernetes specifies.
//!
//! The large datagrams go last. They make a node learn a lower path MTU to its peers, after which
//! its large TCP transfers to its own node port can stall in kube-proxy, also without Naru.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use naru_lab::{KubeCluster, Reachability};

use super::workloads::{
    CLIENT, Forwarding, GUARDED_CLUSTER, GUARDED_LOCAL, ROUTED_ADDRESS, ROUTED_CLIENT, SERVICES,
    SOLO, Service,
};
use crate::harness::{NODES, report_measurement};

/// The time allowed for the cluster to converge after a change. kube-proxy retries a failed sync
/// after 30 s.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// A machine in the nodes' subnet.
    Lan,
    /// A machine behind the nodes' default router.
    Routed,
    /// A process on nuc01.
    Node,
    /// A pod on nuc01 that is not a backend of any Service.
    Pod,
    /// The only backend pod of two Services. Its connections to them test hairpin traffic.
    Backend,
}

const CLIENTS: [Client; 5] = [
    Client::Lan,
    Client::Routed,
    Client::Node,
    Client::Pod,
    Client::Backend,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Frontend {
    LoadBalancer,
    NodePort(&'static str),
    ClusterIp,
}

struct Case {
    client: Client,
    service: &'static Service,
    frontend: Frontend,
    /// Whether the NetworkPolicies allow this client to reach the Service's pods.
    allowed_by_policy: bool,
}

/// All connectivity test cases for one cluster.
pub struct ConnectivityMatrix<'a> {
    kube: &'a KubeCluster,
    cases: Vec<Case>,
}

impl Client {
    /// Returns the client's IP address, or `None` if the client is inside the cluster.
    fn external_address(self, kube: &KubeCluster) -> Option<IpAddr> {
        match self {
            Self::Lan => Some(kube.lab().topology().clients[0].address.into()),
            Self::Routed => Some(ROUTED_ADDRESS.into()),
            Self::Node | Self::Pod | Self::Backend => None,
        }
    }

    /// Runs `naru-lab reach` with `args` on this client, and returns its output.
    fn run_reach_probe(self, kube: &KubeCluster, args: &str) -> naru_lab::Result<String> {
        let on_machine = format!("{} reach {args}", kube.lab().lab_binary().display());
        let in_pod = |app| {
            kube.exec_in_pod(
                &format!("daemonset/{app}"),
                &format!("naru-lab reach {args}"),
            )
        };
        match self {
            Self::Lan => kube.lab().netns("client").run_shell(&on_machine),
            Self::Routed => kube.lab().netns(ROUTED_CLIENT).run_shell(&on_machine),
            Self::Node => kube.run_on_node("nuc01", &on_machine),
            Self::Pod => in_pod(CLIENT.name),
            Self::Backend => in_pod(SOLO.name),
        }
    }
}

impl Case {
    fn destination(&self, kube: &KubeCluster) -> SocketAddr {
        match self.frontend {
            Frontend::LoadBalancer => self.service.load_balancer_address(),
            Frontend::ClusterIp => self.service.cluster_ip(),
            Frontend::NodePort(node) => {
                let address = kube.lab().topology().machine_address(node).unwrap();
                (address, self.service.node_port()).into()
            }
        }
    }

    /// Describes how the probe result differs from the expected result. Returns `None` if the case
    /// passes.
    fn describe_mismatch(&self, kube: &KubeCluster, reach: &Reachability) -> Option<String> {
        if !self.allowed_by_policy {
            let answered = !reach.pods.is_empty();
            return answered.then(|| format!("passes the NetworkPolicy: {reach:?}"));
        }
        if !reach.errors.is_empty() {
            return Some(reach.errors.join("; "));
        }
        let app = &self.service.app;
        let backends = app.nodes.iter().map(|node| format!("{}@{node}", app.name));
        if !reach.pods.is_subset(&backends.collect()) {
            return Some(format!("answered by {:?}", reach.pods));
        }
        let keeps_source = match self.service.forwarding {
            Forwarding::Local => true,
            Forwarding::Dsr => self.frontend == Frontend::LoadBalancer,
            Forwarding::Cluster => false,
        };
        let source = self.client.external_address(kube)?;
        let source_is_lost = keeps_source && reach.source_ips != BTreeSet::from([source]);
        source_is_lost.then(|| format!("the pods see {:?}, not {source}", reach.source_ips))
    }
}

impl<'a> ConnectivityMatrix<'a> {
    /// Builds the matrix for a cluster without NetworkPolicies: every client with every address
    /// that it can route to.
    pub fn without_policies(kube: &'a KubeCluster) -> Self {
        let mut cases = Vec::new();
        for client in CLIENTS {
            for service in &SERVICES {
                let nodes = match service.forwarding {
                    Forwarding::Local => service.app.nodes,
                    // The first node lacks a backend for some Services. The second node has a
                    // backend for every Service.
                    Forwarding::Cluster | Forwarding::Dsr => &NODES[..2],
                };
                let mut frontends = vec![Frontend::LoadBalancer];
                frontends.extend(nodes.iter().copied().map(Frontend::NodePort));
                if client.external_address(kube).is_none() {
                    frontends.push(Frontend::ClusterIp);
                }
                cases.extend(frontends.into_iter().map(|frontend| Case {
                    client,
                    service,
                    frontend,
                    allowed_by_policy: true,
                }));
            }
        }
        Self { kube, cases }
    }

    /// Builds the basic matrix plus cases for the Services whose NetworkPolicy allows only two of
    /// the clients.
    pub fn with_policies(kube: &'a KubeCluster) -> Self {
        use Client::{Backend, Lan, Pod, Routed};
        use Frontend::{ClusterIp, LoadBalancer, NodePort};
        let guarded = [
            (Pod, &GUARDED_CLUSTER, ClusterIp, true),
            (Routed, &GUARDED_LOCAL, LoadBalancer, true),
            (Routed, &GUARDED_LOCAL, NodePort("nuc03"), true),
            (Backend, &GUARDED_CLUSTER, ClusterIp, false),
            (Backend, &GUARDED_CLUSTER, LoadBalancer, false),
            (Lan, &GUARDED_CLUSTER, LoadBalancer, false),
            (Lan, &GUARDED_CLUSTER, NodePort("nuc01"), false),
            (Lan, &GUARDED_CLUSTER, NodePort("nuc03"), false),
            (Lan, &GUARDED_LOCAL, LoadBalancer, false),
            (Lan, &GUARDED_LOCAL, NodePort("nuc03"), false),
        ];
        let mut matrix = Self::without_policies(kube);
        let guarded = guarded.map(|(client, service, frontend, admitted)| Case {
            client,
            service,
            frontend,
            allowed_by_policy: admitted,
        });
        matrix.cases.extend(guarded);
        matrix
    }

    /// Waits until each case has passed once, which shows that the cluster has converged. Then
    /// checks all cases again without retries, and returns a line for each failure.
    pub fn run_all(&self, scenario: &str) -> Vec<String> {
        let all: Vec<&Case> = self.cases.iter().collect();
        let (began, mut pending) = (Instant::now(), all.clone());
        while !pending.is_empty() && began.elapsed() < CONVERGENCE_TIMEOUT {
            let failures = self.probe_cases(&pending, "--timeout=1");
            pending = failures.into_iter().map(|(case, _)| case).collect();
            thread::sleep(Duration::from_secs(1));
        }
        // Large datagrams make a node learn a lower path MTU to its peers, and thus for its tunnel.
        // Its large TCP segments to its own node port then stall in kube-proxy, also without Naru.
        for node in NODES {
            self.kube.run_on_node(node, "ip route flush cache").unwrap();
        }
        let mut failures = self.probe_cases(&all, "--large=tcp");
        failures.extend(self.probe_cases(&all, "--large=udp"));
        let setting = format!("{}, {scenario}", self.kube.options().pod_network.name());
        let (pairs, failed) = (all.len(), failures.len());
        report_measurement(&format!(
            "{setting}: {pairs} pairs of client and address, {failed} failed"
        ));
        let describe = |(case, fault): (&Case, String)| {
            let (client, frontend, service) = (case.client, case.frontend, case.service.name);
            let line = format!("{setting}: {client:?} to {frontend:?} of {service}: {fault}");
            println!("{line}");
            line
        };
        failures.into_iter().map(describe).collect()
    }

    /// Probes the cases, one client at a time. Returns each failed case with a description of the
    /// failure.
    fn probe_cases<'c>(&self, cases: &[&'c Case], options: &str) -> Vec<(&'c Case, String)> {
        let mut failures = Vec::new();
        for cases in CLIENTS.map(|client| cases_for_client(client, cases)) {
            let Some(first) = cases.first() else {
                continue;
            };
            let addresses = cases
                .iter()
                .map(|case| case.destination(self.kube).to_string());
            let args = format!("{options} {}", addresses.collect::<Vec<_>>().join(" "));
            let output = first.client.run_reach_probe(self.kube, &args).unwrap();
            let results: Vec<Reachability> = serde_json::from_str(&output).unwrap();
            assert_eq!(results.len(), cases.len());
            let results = cases.into_iter().zip(results);
            failures.extend(results.filter_map(|(case, reach)| {
                Some((case, case.describe_mismatch(self.kube, &reach)?))
            }));
        }
        failures
    }
}

fn cases_for_client<'c>(client: Client, cases: &[&'c Case]) -> Vec<&'c Case> {
    let cases = cases.iter().copied();
    cases.filter(|case| case.client == client).collect()
}

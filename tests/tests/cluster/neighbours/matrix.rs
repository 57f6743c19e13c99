//! Pairs of a client and an address, each with the result that Kubernetes prescribes.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use naru_lab::{Kube, Reach};

use super::workloads::{
    CLIENT, Forwarding, GUARDED_CLUSTER, GUARDED_LOCAL, ROUTED_ADDRESS, ROUTED_CLIENT, SERVICES,
    SOLO, Service,
};
use crate::harness::{NODES, figure};

/// The time that the cluster gets to follow a change. kube-proxy retries a failed sync after 30 s.
const SETTLE: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// A machine in the nodes' subnet.
    Lan,
    /// A machine behind the nodes' default router.
    Routed,
    /// A process on nuc01.
    Node,
    /// A pod on nuc01 that is no backend.
    Pod,
    /// The only backend of two Services, which reaches itself through them.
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
    /// Whether the NetworkPolicies admit the client.
    admitted: bool,
}

/// The cases for a cluster.
pub struct Matrix<'a> {
    kube: &'a Kube,
    cases: Vec<Case>,
}

impl Client {
    /// Returns the address of a client outside the cluster.
    fn external_address(self, kube: &Kube) -> Option<IpAddr> {
        match self {
            Self::Lan => Some(kube.lab().topology().clients[0].address.into()),
            Self::Routed => Some(ROUTED_ADDRESS.into()),
            Self::Node | Self::Pod | Self::Backend => None,
        }
    }

    /// Runs `naru-lab reach` with these arguments.
    fn reach(self, kube: &Kube, args: &str) -> naru_lab::Result<String> {
        let on_machine = format!("{} reach {args}", kube.lab().program().display());
        let in_pod = |app| {
            kube.exec(
                &format!("daemonset/{app}"),
                &format!("naru-lab reach {args}"),
            )
        };
        match self {
            Self::Lan => kube.lab().node("client").sh(&on_machine),
            Self::Routed => kube.lab().node(ROUTED_CLIENT).sh(&on_machine),
            Self::Node => kube.shell("nuc01", &on_machine),
            Self::Pod => in_pod(CLIENT.name),
            Self::Backend => in_pod(SOLO.name),
        }
    }
}

impl Case {
    fn address(&self, kube: &Kube) -> SocketAddr {
        match self.frontend {
            Frontend::LoadBalancer => self.service.load_balancer(),
            Frontend::ClusterIp => self.service.cluster_ip(),
            Frontend::NodePort(node) => {
                let address = kube.lab().topology().address_of(node).unwrap();
                (address, self.service.node_port()).into()
            }
        }
    }

    /// Describes how a result differs from the expected one.
    fn fault(&self, kube: &Kube, reach: &Reach) -> Option<String> {
        if !self.admitted {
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
        let source_is_lost = keeps_source && reach.sources != BTreeSet::from([source]);
        source_is_lost.then(|| format!("the pods see {:?}, not {source}", reach.sources))
    }
}

impl<'a> Matrix<'a> {
    /// Pairs every client with every address that it can route to.
    pub fn open(kube: &'a Kube) -> Self {
        let mut cases = Vec::new();
        for client in CLIENTS {
            for service in &SERVICES {
                let nodes = match service.forwarding {
                    Forwarding::Local => service.app.nodes,
                    // The first node has no backend of some Services, the second has one of each.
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
                    admitted: true,
                }));
            }
        }
        Self { kube, cases }
    }

    /// Adds the Services whose pod admits only two of the clients.
    pub fn with_policies(kube: &'a Kube) -> Self {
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
        let mut matrix = Self::open(kube);
        let guarded = guarded.map(|(client, service, frontend, admitted)| Case {
            client,
            service,
            frontend,
            admitted,
        });
        matrix.cases.extend(guarded);
        matrix
    }

    /// Waits until each case has passed once, so that the cluster has settled. Then checks all cases
    /// again without a second chance, and returns a line for each failure.
    pub fn run(&self, neighbours: &str) -> Vec<String> {
        let all: Vec<&Case> = self.cases.iter().collect();
        let (began, mut pending) = (Instant::now(), all.clone());
        while !pending.is_empty() && began.elapsed() < SETTLE {
            let failures = self.check(&pending, "--timeout=1");
            pending = failures.into_iter().map(|(case, _)| case).collect();
            thread::sleep(Duration::from_secs(1));
        }
        let failures = self.check(&all, "--large");
        let setting = format!("{}, {neighbours}", self.kube.options().pod_network.name());
        let (pairs, failed) = (all.len(), failures.len());
        figure(&format!(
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

    /// Checks cases, one client after the other, and returns those that fail with their faults.
    fn check<'c>(&self, cases: &[&'c Case], options: &str) -> Vec<(&'c Case, String)> {
        let mut failures = Vec::new();
        for cases in CLIENTS.map(|client| cases_of(client, cases)) {
            let Some(first) = cases.first() else {
                continue;
            };
            let addresses = cases.iter().map(|case| case.address(self.kube).to_string());
            let args = format!("{options} {}", addresses.collect::<Vec<_>>().join(" "));
            let output = first.client.reach(self.kube, &args).unwrap();
            let results: Vec<Reach> = serde_json::from_str(&output).unwrap();
            assert_eq!(results.len(), cases.len());
            let results = cases.into_iter().zip(results);
            failures.extend(
                results.filter_map(|(case, reach)| Some((case, case.fault(self.kube, &reach)?))),
            );
        }
        failures
    }
}

fn cases_of<'c>(client: Client, cases: &[&'c Case]) -> Vec<&'c Case> {
    let cases = cases.iter().copied();
    cases.filter(|case| case.client == client).collect()
}

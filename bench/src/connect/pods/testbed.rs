//! The lab of the part `pods`: a node for each candidate, with a client pod and a server pod on a
//! bridge. All nodes have Flannel's masquerade rules, so the kernel tracks every connection.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result};
use naru_lab::{Agent, AgentOptions, Cgroup, Lab, Manifests, NetNs};
use serde_json::json;

use crate::{
    args::HttpWorkload,
    connect::{
        client::ClientProcess,
        testbed::{FLANNEL_RULES, SERVER_SYSCTLS},
    },
    cores::{Cores, run_on_core},
    kubeproxy,
    lan::{self, POD_PORT},
};

/// The cluster IP of the measured Service. The idle Services follow it.
const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
/// The network of the idle Services' endpoints, which belongs to no node of the lab.
const IDLE_POD_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 244, 128, 0);
/// Maximum time for a proxy to serve all its Services.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Proxy {
    Nftables,
    Naru,
}

/// The way from the client pod to the server pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Candidate {
    /// The server pod's own address, on a node without a proxy.
    Direct,
    /// A cluster IP, on a node whose proxy has this many Services.
    Service(Proxy, u32),
}

/// The lab with all candidates running. Dropping it stops them and removes the lab.
pub(super) struct Testbed {
    // Fields drop in order: the agents must stop before the lab is removed.
    agents: Vec<Agent>,
    cgroups: BTreeMap<Candidate, Cgroup>,
    lab: Lab,
}

impl Candidate {
    /// Returns the name of the candidate and of its node.
    pub(super) fn name(self) -> String {
        match self {
            Self::Direct => "straight-to-the-pod".to_owned(),
            Self::Service(Proxy::Nftables, count) => format!("nftables-{count}-services"),
            Self::Service(Proxy::Naru, count) => format!("naru-{count}-services"),
        }
    }
}

impl Testbed {
    /// Builds the nodes, starts their proxies, and waits until each client pod gets an answer.
    pub(super) fn build(naru: &Path, candidates: &[Candidate]) -> Result<Self> {
        let names = Vec::from_iter(candidates.iter().map(|candidate| candidate.name()));
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut testbed = Self {
            agents: Vec::new(),
            cgroups: BTreeMap::new(),
            lab: Lab::build(lan::topology_with_http_pods(&names, 2))?,
        };
        for &candidate in candidates {
            let started = testbed.start_candidate(naru, candidate);
            started.with_context(|| candidate.name())?;
        }
        Ok(testbed)
    }

    fn start_candidate(&mut self, naru: &Path, candidate: Candidate) -> Result<()> {
        let name = candidate.name();
        self.configure_node(candidate)?;
        let cgroup = self.lab.create_cgroup(&name)?;
        if let Candidate::Service(proxy, count) = candidate {
            let services = list_services(self.find_server_pod(candidate)?.1, count);
            if proxy == Proxy::Nftables {
                let rules = kubeproxy::nftables_ruleset_for_cluster_ips(&services);
                let node = self.lab.netns(&name);
                node.run_with_stdin("nft", &["-f", "-"], &rules)?;
            } else {
                let manifests = Manifests::create(self.lab.dir().join(format!("{name}-files")))?;
                manifests.write_file("services.json", &format_manifests(&services))?;
                let options = AgentOptions::new(naru)
                    .with_manifests(&manifests)
                    .args(["--no-announce", "--cgroup"])
                    .arg(cgroup.path());
                let start = || Ok(self.lab.start_agent(&name, options)?);
                self.agents
                    .push(run_on_core(Cores::select()?.other, start)?);
            }
        }
        self.cgroups.insert(candidate, cgroup);
        let script = format!("curl -fsSm1 http://{}/", self.target_address(candidate)?);
        let client_pod = self.find_client_pod(candidate)?.0;
        let request =
            || Ok(self.cgroups[&candidate].run_script(client_pod.command("sh"), &script)?);
        lan::retry_until_ok(STARTUP_TIMEOUT, request).map(drop)
    }

    fn configure_node(&self, candidate: Candidate) -> Result<()> {
        let node = self.lab.netns(&candidate.name());
        let router = self.lab.topology().machine_address("client")?;
        node.run_ip_batch(&format!("route add default via {router}\n"))?;
        node.run_with_stdin("nft", &["-f", "-"], FLANNEL_RULES)?;
        // kube-proxy needs this to see the replies of a pod on the same bridge.
        node.set_sysctls(&[("bridge/bridge-nf-call-iptables", "1")])
            .context("the benchmark needs the module br_netfilter")?;
        Ok(self
            .find_server_pod(candidate)?
            .0
            .set_sysctls(&SERVER_SYSCTLS)?)
    }

    /// Returns the network namespace and the address of the candidate's client pod.
    pub(super) fn find_client_pod(&self, candidate: Candidate) -> Result<(&NetNs, Ipv4Addr)> {
        self.find_pod(candidate, 0)
    }

    /// Returns the network namespace and the address of the candidate's server pod.
    pub(super) fn find_server_pod(&self, candidate: Candidate) -> Result<(&NetNs, Ipv4Addr)> {
        self.find_pod(candidate, 1)
    }

    fn find_pod(&self, candidate: Candidate, index: usize) -> Result<(&NetNs, Ipv4Addr)> {
        let node = candidate.name();
        let pod = lan::pods_on_node(&self.lab, &node).nth(index);
        let pod = pod.with_context(|| format!("{node} has no pod {index}"))?;
        Ok((self.lab.netns(&pod.name), pod.address))
    }

    /// Returns the address to which the client pod sends its requests.
    fn target_address(&self, candidate: Candidate) -> Result<SocketAddr> {
        Ok(match candidate {
            Candidate::Direct => (self.find_server_pod(candidate)?.1, POD_PORT).into(),
            Candidate::Service(..) => (CLUSTER_IP, POD_PORT).into(),
        })
    }

    /// Starts a client in the client pod, and warms it up. It runs in its node's cgroup, so that the
    /// socket programs run as for a real pod.
    pub(super) fn start_client(
        &self,
        candidate: Candidate,
        workload: HttpWorkload,
    ) -> Result<ClientProcess> {
        let node = candidate.name();
        let pods = lan::pods_on_node(&self.lab, &node);
        let servers = pods
            .filter_map(|pod| self.lab.pod(&pod.name).pid())
            .collect();
        let (namespace, target) = (
            self.find_client_pod(candidate)?.0,
            self.target_address(candidate)?,
        );
        let mut client = ClientProcess::start(namespace, target, workload, servers)?;
        let cgroup = self.cgroups.get(&candidate).context("no cgroup")?;
        cgroup.add_process(client.pid())?;
        client.warm_up()?;
        Ok(client)
    }

    /// Stops the agents and removes the lab.
    pub(super) fn teardown(self) -> Result<()> {
        drop(self.agents);
        Ok(self.lab.teardown()?)
    }
}

/// Returns the frontend and the only endpoint of `count` Services. The first leads to `server`.
fn list_services(server: Ipv4Addr, count: u32) -> Vec<(SocketAddr, SocketAddr)> {
    let offset =
        |base: Ipv4Addr, number| (Ipv4Addr::from(u32::from(base) + number), POD_PORT).into();
    let build_service = |number| match number {
        0 => (offset(CLUSTER_IP, 0), offset(server, 0)),
        _ => (offset(CLUSTER_IP, number), offset(IDLE_POD_NETWORK, number)),
    };
    (0..count).map(build_service).collect()
}

/// Formats the Services and their EndpointSlices as a sequence of JSON objects.
fn format_manifests(services: &[(SocketAddr, SocketAddr)]) -> String {
    let format_objects = |(number, (frontend, endpoint)): (usize, &(SocketAddr, SocketAddr))| {
        let name = format!("service-{number}");
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name},
            "spec": {"clusterIP": frontend.ip(), "ports": [{"port": frontend.port()}]},
        });
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"port": endpoint.port()}],
            "endpoints": [{"addresses": [endpoint.ip()]}],
        });
        format!("{service}\n{slice}\n")
    };
    services.iter().enumerate().map(format_objects).collect()
}

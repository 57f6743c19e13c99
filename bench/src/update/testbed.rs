//! The lab LAN of the `update` benchmark: one node, a client, a few ordinary pods, and one wildcard
//! pod that answers for any number of endpoint addresses.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use naru_lab::{
    Agent, AgentOptions, Endpoint, Lab, Manifests, PodKind, PodSpec, ServiceSpec, Topology,
};

use crate::lan::retry_until_ok;

/// Name of the node that runs the agent and hosts the pods.
pub(super) const NODE: &str = "nuc01";
/// Name prefix of the ordinary pods, which remain endpoints throughout the churn test.
pub(super) const STABLE_POD_PREFIX: &str = "kept";
/// Name prefix of the wildcard pod, which answers at every address in [`WILDCARD_SUBNET`].
const WILDCARD_POD_PREFIX: &str = "any";
/// The port on which the pods listen.
pub(super) const POD_PORT: u16 = 3000;
/// The first of the many endpoint addresses that a single pod answers for, to simulate a large
/// number of backends.
const WILDCARD_BASE_ADDRESS: u32 = u32::from_be_bytes([10, 128, 1, 0]);
const WILDCARD_SUBNET: &str = "10.128.0.0/10";
/// Maximum number of endpoints on this node, which is more than any real node has. Further
/// endpoints are assigned to another node and receive no traffic.
pub(super) const MAX_LOCAL_ENDPOINTS: usize = 10_000;
pub(super) const REMOTE_NODE: &str = "nuc02";
pub(super) const REMOTE_BASE_ADDRESS: u32 = u32::from_be_bytes([10, 192, 0, 0]);
const REMOTE_SUBNET: &str = "10.192.0.0/10";
/// Maximum time for the agent to apply all services.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// The lab LAN of the `update` benchmark. Dropping it removes the LAN.
pub(crate) struct Testbed {
    pub(crate) lab: Lab,
}

// === impl Testbed ===

impl Testbed {
    /// Builds the LAN with the wildcard pod and `stable_pod_count` ordinary pods.
    pub(crate) fn build(stable_pod_count: usize) -> Result<Self> {
        let mut topology = Topology::with_node_count(1);
        topology.add_pods(STABLE_POD_PREFIX, PodKind::Echo, POD_PORT, stable_pod_count);
        topology.add_pods(WILDCARD_POD_PREFIX, PodKind::EchoAnyAddress, POD_PORT, 1);
        let lab = Lab::build(topology)?;
        let wildcard_pod = lab.topology().pods_of_app(WILDCARD_POD_PREFIX).next();
        let wildcard_pod = wildcard_pod.context("the topology has no such pod")?;
        lab.netns(&wildcard_pod.name)
            .run_ip_batch(&format!("route add local {WILDCARD_SUBNET} dev lo\n"))?;
        lab.netns(NODE).run_ip_batch(&format!(
            "route add {WILDCARD_SUBNET} via {}\n",
            wildcard_pod.address
        ))?;
        // The remote subnet only needs a route, so any LAN neighbour can be the next hop.
        let router = lab.topology().machine_address("client")?;
        lab.netns(NODE)
            .run_ip_batch(&format!("route add {REMOTE_SUBNET} via {router}\n"))?;
        Ok(Self { lab })
    }

    /// Returns the pods that remain endpoints throughout the benchmark, which excludes the pod that
    /// simulates many endpoint addresses.
    pub(super) fn permanent_backend_pods(&self) -> Vec<PodSpec> {
        self.lab
            .topology()
            .pods_of_app(STABLE_POD_PREFIX)
            .cloned()
            .collect()
    }

    /// Creates a manifest directory that contains only the Node object.
    pub(super) fn create_manifest_dir(&self, name: &str) -> Result<Manifests> {
        let manifests = Manifests::create(self.lab.dir().join(name))?;
        manifests.write_nodes(self.lab.topology())?;
        Ok(manifests)
    }

    /// Starts the agent on a manifest directory. Returns the agent and the time it took to apply
    /// `service_count` services.
    pub(crate) fn start_agent(
        &self,
        naru: &Path,
        manifests: &Manifests,
        service_count: usize,
    ) -> Result<(Agent, Duration)> {
        let start = Instant::now();
        let options = AgentOptions::new(naru).with_manifests(manifests);
        let agent = self.lab.start_agent(NODE, options)?;
        wait_for_services(&agent, service_count)?;
        Ok((agent, start.elapsed()))
    }
}

/// Waits until the agent has applied at least `service_count` services.
pub(super) fn wait_for_services(agent: &Agent, service_count: usize) -> Result<()> {
    retry_until_ok(APPLY_TIMEOUT, || {
        let status = agent.run_cli_json(&["status"])?;
        let applied = status["services"].as_u64().unwrap_or_default();
        let source = &status["source"];
        let all_applied = applied as usize >= service_count;
        ensure!(
            all_applied,
            "{applied} of {service_count} services applied; {source}"
        );
        Ok(())
    })
}

/// Returns generated endpoint `number`. The wildcard pod serves the first `MAX_LOCAL_ENDPOINTS`;
/// the rest are on the remote node.
pub(super) fn generated_endpoint(number: usize) -> Endpoint {
    let (node, base) = match number {
        0..MAX_LOCAL_ENDPOINTS => (NODE, WILDCARD_BASE_ADDRESS),
        _ => (REMOTE_NODE, REMOTE_BASE_ADDRESS),
    };
    Endpoint {
        pod: format!("any-{number}"),
        node: node.to_owned(),
        address: Ipv4Addr::from(base + number as u32),
        ready: true,
        serving: true,
        terminating: false,
    }
}

/// Writes a manifest atomically, by renaming a temporary file into the directory. Returns the
/// instant just before the rename, from which latency is measured.
pub(super) fn write_manifest_atomically(
    manifests: &Manifests,
    file: &str,
    text: &str,
) -> Result<Instant> {
    let temp_file = manifests.dir().with_extension(format!("{file}.draft"));
    fs::write(&temp_file, text).with_context(|| temp_file.display().to_string())?;
    let now = Instant::now();
    fs::rename(&temp_file, manifests.dir().join(file)).context(file.to_owned())?;
    Ok(now)
}

/// Returns the file name of a service's EndpointSlice with index `number`.
pub(super) fn endpoint_slice_file_name(service: &ServiceSpec, number: usize) -> String {
    format!("{}-endpoints-{number}.yaml", service.name)
}

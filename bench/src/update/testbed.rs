//! The LAN on which endpoints change: one node, a client, a few pods, and one pod that
//! stands for any number of endpoints.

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

use crate::lan::retry;

/// The node that balances, and has the pods.
pub(super) const NODE: &str = "nuc01";
/// Pods that stay.
pub(super) const KEPT: &str = "kept";
/// The pod that has every address of [`ANY_NET`].
const ANY: &str = "any";
/// Where pods serve.
pub(super) const PORT: u16 = 3000;
/// The first address that `any` answers at.
const ANY_BASE: u32 = u32::from_be_bytes([10, 128, 1, 0]);
const ANY_NET: &str = "10.128.0.0/10";
/// Endpoints that are on this node; no node has more pods. What comes after them is on another
/// one, which nobody asks.
const HERE: usize = 10_000;
const ELSEWHERE: &str = "nuc02";
const ELSEWHERE_BASE: u32 = u32::from_be_bytes([10, 192, 0, 0]);
const ELSEWHERE_NET: &str = "10.192.0.0/10";
/// How long the agent may take to have all in force.
const PATIENCE: Duration = Duration::from_secs(120);

/// The LAN. Dropping it removes all of it.
pub(crate) struct Scene {
    pub(crate) lab: Lab,
}

// === impl Scene ===

impl Scene {
    /// Builds it with so many pods that stay.
    pub(crate) fn build(kept: usize) -> Result<Self> {
        let mut topology = Topology::nuc_of(1);
        topology.add_pods(KEPT, PodKind::Echo, PORT, kept);
        topology.add_pods(ANY, PodKind::EchoAny, PORT, 1);
        let lab = Lab::build(topology)?;
        let any = lab.topology().pods_of(ANY).next();
        let any = any.context("the topology has no such pod")?;
        lab.node(&any.name)
            .ip(&format!("route add local {ANY_NET} dev lo\n"))?;
        lab.node(NODE)
            .ip(&format!("route add {ANY_NET} via {}\n", any.address))?;
        // Any neighbour on the LAN will do.
        let router = lab.topology().address_of("client")?;
        lab.node(NODE)
            .ip(&format!("route add {ELSEWHERE_NET} via {router}\n"))?;
        Ok(Self { lab })
    }

    /// The pods that stay.
    pub(super) fn kept(&self) -> Vec<PodSpec> {
        self.lab.topology().pods_of(KEPT).cloned().collect()
    }

    /// An empty directory of manifests, but for the node.
    pub(super) fn manifests(&self, name: &str) -> Result<Manifests> {
        let manifests = Manifests::create(self.lab.dir().join(name))?;
        manifests.nodes(self.lab.topology())?;
        Ok(manifests)
    }

    /// Starts the agent on what a directory holds; gives how long it took until so many
    /// services were in force.
    pub(crate) fn agent(
        &self,
        naru: &Path,
        manifests: &Manifests,
        services: usize,
    ) -> Result<(Agent, Duration)> {
        let began = Instant::now();
        let options = AgentOptions::new(naru).manifests(manifests);
        let agent = self.lab.agent(NODE, options)?;
        wait_services(&agent, services)?;
        Ok((agent, began.elapsed()))
    }
}

/// Waits until so many services are in force.
pub(super) fn wait_services(agent: &Agent, services: usize) -> Result<()> {
    retry(PATIENCE, || {
        let status = agent.json(&["status"])?;
        let there = status["services"].as_u64().unwrap_or_default();
        let source = &status["source"];
        let all = there as usize >= services;
        ensure!(all, "{there} of {services} services in force; {source}");
        Ok(())
    })
}

/// One of the endpoints that `any` stands for.
pub(super) fn endpoint(number: usize) -> Endpoint {
    let (node, base) = match number {
        0..HERE => (NODE, ANY_BASE),
        _ => (ELSEWHERE, ELSEWHERE_BASE),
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

/// Writes a file beside the directory and moves it to its place; gives the moment just before, from
/// which time counts.
pub(super) fn publish(manifests: &Manifests, file: &str, text: &str) -> Result<Instant> {
    let draft = manifests.dir().with_extension(format!("{file}.draft"));
    fs::write(&draft, text).with_context(|| draft.display().to_string())?;
    let now = Instant::now();
    fs::rename(&draft, manifests.dir().join(file)).context(file.to_owned())?;
    Ok(now)
}

/// The file of one of a service's slices.
pub(super) fn slice_file(service: &ServiceSpec, number: usize) -> String {
    format!("{}-endpoints-{number}.yaml", service.name)
}

//! The lab LAN of the `slow-backend` benchmark: the nodes `naru` and `haproxy` balance over the same
//! pods on the node `far`.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result};
use naru_lab::{Agent, AgentOptions, Lab, Process, UPLINK};

use super::{
    load::{Load, Response},
    server::{Server, send_request},
};
use crate::{
    connect::{
        haproxy::start_haproxy,
        testbed::{STARTUP_TIMEOUT, tune_sysctls, vip_for_node},
    },
    kubeproxy::Service,
    lan::{self, NARU_NODE, REMOTE_NODE},
};

const HAPROXY_NODE: &str = "haproxy";
/// Number of backends, of which the last is slow.
const BACKENDS: usize = 4;
const BACKEND_PORT: u16 = 9000;

/// A load balancer with its algorithm.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Balancer {
    NaruRoundRobin,
    NaruLeastConnections,
    HaproxyLeastconn,
}

/// The lab LAN with all candidates running. Dropping it stops them and removes the LAN.
pub(super) struct Testbed {
    // Fields drop in order: the programs must stop before the lab is removed.
    programs: (Agent, Process, Vec<Server>),
    lab: Lab,
}

// === impl Balancer ===

impl Balancer {
    pub(super) const ALL: [Self; 3] = [
        Self::NaruRoundRobin,
        Self::NaruLeastConnections,
        Self::HaproxyLeastconn,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::NaruRoundRobin => "naru-round-robin",
            Self::NaruLeastConnections => "naru-least-connections",
            Self::HaproxyLeastconn => "haproxy-leastconn",
        }
    }

    fn frontend(self, lab: &Lab) -> Result<SocketAddr> {
        let (node, port) = match self {
            Self::NaruRoundRobin => (NARU_NODE, 80),
            Self::NaruLeastConnections => (NARU_NODE, 81),
            Self::HaproxyLeastconn => (HAPROXY_NODE, 80),
        };
        Ok((vip_for_node(lab, node)?, port).into())
    }
}

// === impl Testbed ===

impl Testbed {
    /// Builds the LAN, starts the backends and the balancers, and waits until each balancer serves.
    pub(super) fn build(naru: &Path) -> Result<Self> {
        let nodes = [NARU_NODE, HAPROXY_NODE, REMOTE_NODE];
        let mut topology = lan::topology_with_http_pods(&nodes, BACKENDS);
        topology.pods.retain(|pod| pod.node == REMOTE_NODE);
        let lab = Lab::build(topology)?;
        tune_sysctls(&lab)?;
        let (mut backends, mut servers) = (Vec::new(), Vec::new());
        for pod in lab.pods() {
            let address = SocketAddr::from((pod.spec().address, BACKEND_PORT));
            backends.push(address);
            servers.push(Server::start(
                pod.namespace(),
                address,
                backends.len() == BACKENDS,
            )?);
        }
        let agent = start_agent(&lab, naru, &backends)?;
        let service = Service {
            vip: Balancer::HaproxyLeastconn.frontend(&lab)?,
            pods: backends,
            has_local_traffic_policy: false,
        };
        let add_vip = format!("address add {}/32 dev {UPLINK}\n", service.vip.ip());
        lab.netns(HAPROXY_NODE).run_ip_batch(&add_vip)?;
        let haproxy = start_haproxy(&lab, "leastconn", &[service])?;
        for balancer in Balancer::ALL {
            let frontend = balancer.frontend(&lab)?;
            let request = || send_request(frontend, Duration::ZERO, 1);
            let wait = || lan::retry_until_ok(STARTUP_TIMEOUT, request);
            let answer = lab.netns("client").run_inside(wait)?;
            answer.with_context(|| format!("{} does not serve {frontend}", balancer.name()))?;
        }
        Ok(Self {
            programs: (agent, haproxy, servers),
            lab,
        })
    }

    /// Sends one turn's requests from the client through `balancer`.
    pub(super) fn send_load(
        &self,
        balancer: Balancer,
        load: Load,
        seed: u64,
    ) -> Result<Vec<Response>> {
        let frontend = balancer.frontend(&self.lab)?;
        self.lab
            .netns("client")
            .run_inside(|| load.send(frontend, seed))?
    }

    /// Stops the balancers and the backends, and removes the LAN.
    pub(super) fn teardown(self) -> Result<()> {
        drop(self.programs);
        Ok(self.lab.teardown()?)
    }
}

/// Starts Naru with a service for each algorithm, and otherwise its default settings.
fn start_agent(lab: &Lab, naru: &Path, backends: &[SocketAddr]) -> Result<Agent> {
    let mut text = String::from("services:\n");
    for (balancer, algorithm) in [
        (Balancer::NaruRoundRobin, "round-robin"),
        (Balancer::NaruLeastConnections, "least-connections"),
    ] {
        let frontend = balancer.frontend(lab)?;
        text += &format!(
            "- frontend: {frontend}\n  algorithm: {algorithm}\n  backends: {backends:?}\n"
        );
    }
    let config = lab.dir().join("naru.yaml");
    fs::write(&config, text).with_context(|| config.display().to_string())?;
    let options = AgentOptions::new(naru).arg("--config").arg(config);
    Ok(lab.start_agent(NARU_NODE, options)?)
}

//! The lab LAN of the SYN flood benchmark.
//!
//! | machine | role |
//! |---|---|
//! | `naru` | load balancer |
//! | `far` | hosts remote pods |
//! | `far-naru` | hosts remote pods, and runs Naru to receive DSR traffic |
//! | `client` | sends the legitimate requests |
//! | `outside` | discards the replies to the flood's spoofed sources |

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    path::Path,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};
use naru_lab::{Agent, Endpoint, Lab, Manifests, ServiceSpec};

use crate::{
    kind::ForwarderKind,
    lan::{self, NARU_NODE, REMOTE_DSR_NODE, REMOTE_NODE},
};

const NODES: [&str; 3] = [NARU_NODE, REMOTE_NODE, REMOTE_DSR_NODE];
const REPLY_SINK: &str = "outside";
/// A prefix that covers all spoofed source addresses of the flood.
const SPOOFED_SOURCE_PREFIX: &str = "10.64.0.0/10";
/// The frontend of the service, to which the frame generator addresses its frames.
pub(super) const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 168, 56, 11), 80);
/// Number of pods on each node.
const PODS_PER_NODE: usize = 4;
/// The initial drain window (the period after a backend change in which existing flows keep their
/// old backend) in seconds, short enough to expire during setup.
const SHORT_DRAIN_WINDOW: &str = "1";
/// A drain window (the period after a backend change in which existing flows keep their old
/// backend) in seconds, long enough to cover the whole SYN flood.
const LONG_DRAIN_WINDOW: &str = "600";
/// Time to wait until the agent's timers have processed the end of the initial drain window.
const INITIAL_DRAIN_WAIT: Duration = Duration::from_secs(4);
/// Maximum time for a configuration change to take effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// nftables rules that enable conntrack on a node, as a CNI plugin's rules do.
const CONNTRACK_RULES: &str = "table ip scale {
    chain forward {
        type filter hook forward priority filter;
        ct state invalid drop
        ct state established,related accept
    }
}";

/// The state of the nodes during a SYN flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeState {
    /// No endpoint has changed recently, so no existing flow has to be kept on a previous backend.
    Steady,
    /// An endpoint was added just before the flood, so the whole flood falls within the drain
    /// window (the period in which existing flows keep their old backend).
    DrainWindowOpen,
    /// The nodes use conntrack and drop packets in state `invalid`.
    Conntrack,
    /// The flow table has its initial size, and grows during the flood.
    GrowingTable,
}

/// One SYN flood scenario: Naru's algorithm and forwarding mode, and the state of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SynFloodCase {
    algorithm: Algorithm,
    mode: ForwardingMode,
    pub(super) node_state: NodeState,
}

/// A service deployed for one flood case, with the agents that serve it. Dropping it stops the
/// agents.
pub(super) struct DeployedService<'a> {
    lab: &'a Lab,
    flood_case: SynFloodCase,
    manifests: Manifests,
    service: ServiceSpec,
    /// The running agents: first the DSR backend node's, if the case has one, and last the
    /// balancing node's.
    agents: Vec<Agent>,
}

/// Builds the LAN and routes the spoofed source prefix to the machine that discards it.
pub(super) fn build_lab() -> Result<Lab> {
    let lab =
        Lab::build(lan::topology_with_http_pods(&NODES, PODS_PER_NODE).with_client(REPLY_SINK))?;
    let outside = lab.topology().machine_address(REPLY_SINK)?;
    // Disable forwarding, so that the replies to spoofed sources are dropped.
    lab.netns(REPLY_SINK)
        .set_sysctls(&[("ipv4/ip_forward", "0")])?;
    for node in NODES {
        let line = format!("route add {SPOOFED_SOURCE_PREFIX} via {outside}\n");
        lab.netns(node).run_ip_batch(&line)?;
    }
    Ok(lab)
}

// === impl SynFloodCase ===

impl SynFloodCase {
    pub(super) const fn new(
        algorithm: Algorithm,
        mode: ForwardingMode,
        node_state: NodeState,
    ) -> Self {
        Self {
            algorithm,
            mode,
            node_state,
        }
    }

    pub(super) fn name(self) -> String {
        let name = ForwarderKind::Naru(self.algorithm, self.mode).name();
        let condition = match self.node_state {
            NodeState::Steady => "plain",
            NodeState::DrainWindowOpen => "drain window open",
            NodeState::Conntrack => "conntrack",
            NodeState::GrowingTable => "growing table",
        };
        format!("{name}, {condition}")
    }
}

// === impl DeployedService ===

impl<'a> DeployedService<'a> {
    /// Deploys the case's service with all pods but one, and waits until the initial drain window
    /// has expired and the service answers.
    pub(super) fn start(lab: &'a Lab, naru: &Path, case: SynFloodCase) -> Result<Self> {
        let name = format!("manifests-{}", case.name().replace([' ', ','], "-"));
        let manifests = Manifests::create(lab.dir().join(name))?;
        manifests.write_nodes(lab.topology())?;
        let service = lan::service_spec(case.mode, case.algorithm, *VIP.ip(), VIP.port());
        manifests.write_service(&service)?;
        if case.node_state == NodeState::Conntrack {
            for node in NODES {
                lab.netns(node)
                    .run_with_stdin("nft", &["-f", "-"], CONNTRACK_RULES)?;
            }
        }
        let mut deployment = Self {
            lab,
            flood_case: case,
            manifests,
            service,
            agents: Vec::new(),
        };
        deployment.write_endpoints(PODS_PER_NODE - 1)?;
        // Start with a short drain window, so that the backends become stable quickly. If the case
        // needs an open window, the agents are then restarted with a long one.
        let options = |manifests: &Manifests, node: &str, window| {
            lan::native_agent_options(naru, manifests, node)
                .args(["--drain-window", window])
                .arg(match case.node_state {
                    NodeState::GrowingTable => "--grow-flow-table",
                    _ => "--max-flows=262144",
                })
        };
        let nodes: &[&str] = match case.mode {
            ForwardingMode::Dsr => &[REMOTE_DSR_NODE, NARU_NODE],
            ForwardingMode::Local | ForwardingMode::Nat => &[NARU_NODE],
        };
        for node in nodes {
            let agent = lab.start_agent(
                node,
                options(&deployment.manifests, node, SHORT_DRAIN_WINDOW),
            )?;
            deployment.agents.push(agent);
        }
        sleep(INITIAL_DRAIN_WAIT);
        if case.node_state == NodeState::DrainWindowOpen {
            for agent in &mut deployment.agents {
                let options = options(&deployment.manifests, agent.node_name(), LONG_DRAIN_WINDOW);
                agent.restart_with(options)?;
            }
        }
        lan::check_backends_use_expected_mode(deployment.load_balancer_node_agent()?)?;
        let url = deployment.service.url("/");
        lan::retry_until_ok(CHANGE_TIMEOUT, || Ok(lab.client().get(&url)?))
            .with_context(|| case.name())?;
        Ok(deployment)
    }

    /// Adds the one pod that was left out at the start as an endpoint, which redistributes traffic
    /// among the backends, and waits until all agents have applied the change.
    pub(super) fn add_spare_pod_as_endpoint(&self) -> Result<()> {
        self.write_endpoints(PODS_PER_NODE)?;
        self.agents.iter().try_for_each(|agent| {
            lan::retry_until_ok(CHANGE_TIMEOUT, || {
                let backends = agent.run_cli_json(&["backends"])?;
                let count = backends.as_array().map_or(0, Vec::len);
                let node = agent.node_name();
                ensure!(
                    count == PODS_PER_NODE,
                    "{node} has {count} backends, not {PODS_PER_NODE}"
                );
                Ok(())
            })
        })
    }

    fn write_endpoints(&self, count: usize) -> Result<()> {
        let pods = lan::pods_on_node(self.lab, lan::backend_node_for_mode(self.flood_case.mode));
        let endpoints: Vec<Endpoint> = pods.take(count).map(Into::into).collect();
        Ok(self.manifests.write_endpoints(&self.service, endpoints)?)
    }

    fn load_balancer_node_agent(&self) -> Result<&Agent> {
        self.agents.last().context("no agent")
    }

    /// Returns the number of flows that the balancing agent has created for the service so far.
    pub(super) fn flows_created(&self) -> Result<f64> {
        let services = self
            .load_balancer_node_agent()?
            .run_cli_json(&["services"])?;
        let flows = services[0]["flows"].as_f64();
        flows.context("the agent reports no flow count")
    }

    /// Detaches the agents' datapaths and removes the conntrack rules and entries.
    pub(super) fn teardown(self) -> Result<()> {
        for agent in &self.agents {
            agent.detach()?;
        }
        if self.flood_case.node_state == NodeState::Conntrack {
            for node in NODES {
                let namespace = self.lab.netns(node);
                // The flood's conntrack entries would not affect later cases, but they use memory.
                namespace.run("conntrack", &["-F"])?;
                namespace.run("nft", &["delete", "table", "ip", "scale"])?;
            }
        }
        Ok(())
    }
}

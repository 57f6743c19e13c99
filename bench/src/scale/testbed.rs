//! The LAN on which a flood comes in.
//!
//! | machine | does |
//! |---|---|
//! | `naru` | balances |
//! | `far` | has the pods of another node |
//! | `far-naru` | likewise, and runs Naru, which hands over to it |
//! | `client` | asks |
//! | `outside` | sends the flood, and is where its clients would be: answers to them end there |

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    path::Path,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::Mode;
use naru_lab::{Agent, Endpoint, Lab, Manifests, ServiceSpec};

use super::{Case, Condition};
use crate::lan::{self, FAR, FAR_NARU, NARU};

const NODES: [&str; 3] = [NARU, FAR, FAR_NARU];
pub(super) const OUTSIDE: &str = "outside";
/// Where the flood says that it comes from, and more.
const CLIENTS: &str = "10.64.0.0/10";
pub(super) const VIP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 168, 56, 11), 80);
/// Pods of a node.
const PODS: usize = 4;
/// The first drain window, which only has to pass; and one that does not.
const SHORT: &str = "1";
const LONG: &str = "600";
/// How long it takes, with the agent's own clock, until nothing waits for the first one.
const SETTLING: Duration = Duration::from_secs(4);
/// How long a change may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// What makes a node track connections, as a CNI's rules do.
const TRACKING: &str = "table ip scale {
    chain forward {
        type filter hook forward priority filter;
        ct state invalid drop
        ct state established,related accept
    }
}";

/// A service in force, and who serves it. Dropping it takes all of it away.
pub(super) struct Served<'a> {
    lab: &'a Lab,
    case: Case,
    manifests: Manifests,
    service: ServiceSpec,
    /// The one that is handed over to, where there is one, and the one that balances.
    pub(super) agents: Vec<Agent>,
}

/// Builds the LAN.
pub(super) fn build() -> Result<Lab> {
    let lab = Lab::build(lan::topology(&NODES, PODS).with_client(OUTSIDE))?;
    let outside = lab.topology().address_of(OUTSIDE)?;
    // What comes there for others is forgotten.
    lab.node(OUTSIDE).sysctl(&[("ipv4/ip_forward", "0")])?;
    for node in NODES {
        let line = format!("route add {CLIENTS} via {outside}\n");
        lab.node(node).ip(&line)?;
    }
    Ok(lab)
}

// === impl Served ===

impl<'a> Served<'a> {
    /// Serves as the case has it, with all pods but one, and waits until nothing of the
    /// beginning is left to be waited for.
    pub(super) fn start(lab: &'a Lab, naru: &Path, case: Case) -> Result<Self> {
        let name = format!("manifests-{}", case.name().replace([' ', ','], "-"));
        let manifests = Manifests::create(lab.dir().join(name))?;
        manifests.nodes(lab.topology())?;
        let service = lan::service(case.way, case.algorithm, *VIP.ip(), VIP.port());
        manifests.service(&service)?;
        if case.condition == Condition::Conntrack {
            for node in NODES {
                lab.node(node).feed("nft", &["-f", "-"], TRACKING)?;
            }
        }
        let mut served = Self {
            lab,
            case,
            manifests,
            service,
            agents: Vec::new(),
        };
        served.list(PODS - 1)?;
        // With a short drain window, so that pods are known soon; where one is to be open, the
        // agents go on with a long one.
        let options = |manifests: &Manifests, node: &str, window| {
            lan::options(naru, manifests, node).args(["--drain-window", window])
        };
        let nodes: &[&str] = match case.way {
            Mode::Dsr => &[FAR_NARU, NARU],
            Mode::Local | Mode::Nat => &[NARU],
        };
        for node in nodes {
            let agent = lab.agent(node, options(&served.manifests, node, SHORT))?;
            served.agents.push(agent);
        }
        sleep(SETTLING);
        if case.condition == Condition::Drain {
            for agent in &mut served.agents {
                let options = options(&served.manifests, agent.node(), LONG);
                agent.restart_with(options)?;
            }
        }
        lan::check_modes(served.balancing()?)?;
        let url = served.service.url("/");
        lan::retry(PATIENCE, || Ok(lab.client().get(&url)?)).with_context(|| case.name())?;
        Ok(served)
    }

    /// Lets the last pod come, which takes slots of the others.
    pub(super) fn change(&self) -> Result<()> {
        self.list(PODS)?;
        self.agents.iter().try_for_each(|agent| {
            lan::retry(PATIENCE, || {
                let backends = agent.json(&["backends"])?;
                let count = backends.as_array().map_or(0, Vec::len);
                let node = agent.node();
                ensure!(count == PODS, "{node} has {count} backends, not {PODS}");
                Ok(())
            })
        })
    }

    fn list(&self, count: usize) -> Result<()> {
        let pods = lan::pods_of(self.lab, lan::behind(self.case.way));
        let endpoints: Vec<Endpoint> = pods.take(count).map(Into::into).collect();
        Ok(self.manifests.endpoints(&self.service, endpoints)?)
    }

    fn balancing(&self) -> Result<&Agent> {
        self.agents.last().context("no agent")
    }

    /// How many flows of the service have begun so far.
    pub(super) fn begun(&self) -> Result<f64> {
        let services = self.balancing()?.json(&["services"])?;
        let flows = services[0]["flows"].as_f64();
        flows.context("the agent counts no flows")
    }

    /// Takes everything away.
    pub(super) fn end(self) -> Result<()> {
        for agent in &self.agents {
            agent.detach()?;
        }
        if self.case.condition == Condition::Conntrack {
            for node in NODES {
                let namespace = self.lab.node(node);
                // What the flood has left would be in the way of nobody, but in memory.
                namespace.run("conntrack", &["-F"])?;
                namespace.run("nft", &["delete", "table", "ip", "scale"])?;
            }
        }
        Ok(())
    }
}

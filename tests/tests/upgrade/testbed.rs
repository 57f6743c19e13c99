//! A lab with three nodes, a pool, and Services that get their addresses from it.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use naru_lab::{Agent, AgentOptions, Lab, Manifests, PodKind, ServiceSpec, Topology, until};
use serde_json::Value;

use crate::traffic::Target;

/// The time allowed for anything that a test waits for.
const PATIENCE: Duration = Duration::from_secs(30);

/// The election gives each node one of the first three addresses.
const POOL: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec: {addresses: [192.168.56.18-192.168.56.39]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
";

pub struct Site {
    pub manifests: Manifests,
    pub lab: Lab,
}

/// Returns a Service that takes its address from a pool.
pub fn service(name: &str) -> ServiceSpec {
    ServiceSpec::new(name, Ipv4Addr::UNSPECIFIED, 80, 3000).from_pool()
}

impl Site {
    /// Builds the lab, with two pods on each node.
    pub fn new(services: &[ServiceSpec]) -> Self {
        let mut topology = Topology::nuc_without_pods();
        topology.add_pods("web", PodKind::Echo, 3000, 6);
        let lab = Lab::build(topology).unwrap();
        let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
        manifests.write("pool.yaml", POOL).unwrap();
        manifests.nodes(lab.topology()).unwrap();
        let site = Self { manifests, lab };
        services.iter().for_each(|service| site.expose(service));
        site
    }

    /// Writes a Service with all pods as its endpoints.
    pub fn expose(&self, service: &ServiceSpec) {
        let pods = &self.lab.topology().pods;
        self.manifests.endpoints(service, pods).unwrap();
        self.manifests.service(service).unwrap();
    }

    pub fn options(&self, program: &Path) -> AgentOptions {
        AgentOptions::new(program).manifests(&self.manifests)
    }

    /// Waits until `agent` has an address for each Service, and a client is served there.
    pub fn wait_for_targets(&self, agent: &Agent, services: &[ServiceSpec]) -> Vec<Target> {
        let target = |service: &ServiceSpec| {
            wait_for(&format!("{} is served", service.name), || {
                let known = addresses(agent);
                let ip = known.get(&service.name).ok_or(format!("only {known:?}"))?;
                let target = Target {
                    name: service.name.clone(),
                    address: (*ip, service.port).into(),
                    protocol: service.protocol,
                };
                let answer = self.lab.node("client").enter(|| target.request());
                answer.unwrap().map_err(|error| error.to_string())?;
                Ok::<_, String>(target)
            })
        };
        services.iter().map(target).collect()
    }
}

/// Returns the pool address of each Service, by its name without the namespace.
pub fn addresses(agent: &Agent) -> BTreeMap<String, Ipv4Addr> {
    let services = agent.json(&["services"]).unwrap();
    let address = |service: &Value| {
        let name = service["name"].as_str()?.strip_prefix("default/")?;
        let frontends = service["frontends"].to_string();
        let mut words = frontends.split(['"', '/']);
        let ip = words.find_map(|word| match word.parse().ok()? {
            SocketAddr::V4(address) if address.ip().is_private() && address.port() == 80 => {
                Some(*address.ip()).filter(|ip| ip.octets()[0] == 192)
            }
            _ => None,
        })?;
        Some((name.split(':').next()?.to_owned(), ip))
    };
    rows(&services).iter().filter_map(address).collect()
}

pub fn rows(list: &Value) -> &[Value] {
    list.as_array().expect("a JSON array")
}

/// Repeats `attempt` until it succeeds. Panics with its last error if it does not.
#[track_caller]
pub fn wait_for<T, E: Debug>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    match until(PATIENCE, attempt) {
        Ok(value) => value,
        Err(error) => panic!("not within {PATIENCE:?}: {what}: {error:?}"),
    }
}

/// Waits until `read` returns `expected`.
#[track_caller]
pub fn wait_until_equal<T: Debug + PartialEq>(what: &str, expected: &T, read: impl Fn() -> T) {
    wait_for(&format!("{what}, expected {expected:?}"), || {
        let actual = read();
        (actual == *expected).then_some(()).ok_or(actual)
    });
}

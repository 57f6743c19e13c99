//! The testbed of the upgrade tests: a lab with three nodes, an address pool, and Services that get
//! their addresses from the pool.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use naru_lab::{
    Agent, AgentOptions, Lab, Manifests, PodKind, ServiceSpec, Topology, retry_until_ok,
};
use serde_json::Value;

use crate::traffic::Target;

/// The timeout of every wait in the upgrade tests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The default address pool. Its range is chosen so that each node wins the election for one of the
/// first three addresses.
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

pub struct UpgradeTestbed {
    pub manifests: Manifests,
    pub lab: Lab,
}

/// Returns a Service that takes its address from a pool.
pub fn pool_service(name: &str) -> ServiceSpec {
    ServiceSpec::new(name, Ipv4Addr::UNSPECIFIED, 80, 3000).with_pool_address()
}

impl UpgradeTestbed {
    /// Builds the lab, with two pods on each node.
    pub fn new(services: &[ServiceSpec]) -> Self {
        let mut topology = Topology::three_nodes_no_pods();
        topology.add_pods("web", PodKind::Echo, 3000, 6);
        let lab = Lab::build(topology).unwrap();
        let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
        manifests.write_file("pool.yaml", POOL).unwrap();
        manifests.write_nodes(lab.topology()).unwrap();
        let testbed = Self { manifests, lab };
        services
            .iter()
            .for_each(|service| testbed.add_service(service));
        testbed
    }

    /// Writes the manifests of a Service that has all pods as its endpoints.
    pub fn add_service(&self, service: &ServiceSpec) {
        let pods = &self.lab.topology().pods;
        self.manifests.write_endpoints(service, pods).unwrap();
        self.manifests.write_service(service).unwrap();
    }

    /// Returns the options of an agent that runs `program`.
    pub fn agent_options(&self, program: &Path) -> AgentOptions {
        AgentOptions::new(program).with_manifests(&self.manifests)
    }

    /// Waits until `agent` has assigned an address to each Service and the client gets a response
    /// there. Returns the Services as traffic targets.
    pub fn wait_for_targets(&self, agent: &Agent, services: &[ServiceSpec]) -> Vec<Target> {
        let target = |service: &ServiceSpec| {
            wait_for(&format!("{} is served", service.name), || {
                let known = assigned_addresses(agent);
                let ip = known.get(&service.name).ok_or(format!("only {known:?}"))?;
                let target = Target {
                    name: service.name.clone(),
                    address: (*ip, service.port).into(),
                    protocol: service.protocol,
                };
                let answer = self
                    .lab
                    .netns("client")
                    .run_inside(|| target.send_request());
                answer.unwrap().map_err(|error| error.to_string())?;
                Ok::<_, String>(target)
            })
        };
        services.iter().map(target).collect()
    }
}

/// Returns the pool address of each Service, by its name without the namespace.
pub fn assigned_addresses(agent: &Agent) -> BTreeMap<String, Ipv4Addr> {
    let services = agent.run_cli_json(&["services"]).unwrap();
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
    json_rows(&services).iter().filter_map(address).collect()
}

pub fn json_rows(list: &Value) -> &[Value] {
    list.as_array().expect("a JSON array")
}

/// Retries `attempt` until it succeeds. Panics with the last error on timeout.
#[track_caller]
pub fn wait_for<T, E: Debug>(description: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    match retry_until_ok(WAIT_TIMEOUT, attempt) {
        Ok(value) => value,
        Err(error) => panic!("not within {WAIT_TIMEOUT:?}: {description}: {error:?}"),
    }
}

/// Waits until `read` returns `expected`.
#[track_caller]
pub fn wait_until_equal<T: Debug + PartialEq>(
    description: &str,
    expected: &T,
    read: impl Fn() -> T,
) {
    wait_for(&format!("{description}, expected {expected:?}"), || {
        let actual = read();
        (actual == *expected).then_some(()).ok_or(actual)
    });
}

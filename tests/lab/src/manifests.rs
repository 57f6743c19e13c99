//! Ordinary Kubernetes YAML, written as users write it, for the agent to read.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

pub use lb_common::{Algorithm, Protocol};
use serde_json::Value;

use crate::error::{Error, Result};
use crate::topology::{PodSpec, Topology};

/// A Service of type LoadBalancer in the namespace `default`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpec {
    /// Its name, and that of its file.
    pub name: String,
    /// The address that clients use.
    pub address: Ipv4Addr,
    /// Whether `loadBalancerIP` asks for it. Otherwise it is the one that a pool is expected
    /// to give.
    pub requested: bool,
    /// The port that clients use.
    pub port: u16,
    /// The port that pods listen on.
    pub target_port: u16,
    /// The transport.
    pub protocol: Protocol,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
    /// Further fields of its spec, each as YAML in one line.
    pub spec: BTreeMap<String, String>,
    /// The port of the nodes that clients may use as well.
    pub node_port: Option<u16>,
}

impl ServiceSpec {
    /// The tutorial's service: `nest-server`, 192.168.56.11, port 80 to 3000.
    pub fn nest_server() -> Self {
        Self::new("nest-server", Ipv4Addr::new(192, 168, 56, 11), 80, 3000)
    }

    /// A TCP service whose address is asked for.
    pub fn new(name: &str, address: Ipv4Addr, port: u16, target_port: u16) -> Self {
        Self {
            name: name.to_owned(),
            address,
            requested: true,
            port,
            target_port,
            protocol: Protocol::Tcp,
            annotations: BTreeMap::new(),
            spec: BTreeMap::new(),
            node_port: None,
        }
    }

    /// The same over another transport.
    #[must_use]
    pub fn over(self, protocol: Protocol) -> Self {
        Self { protocol, ..self }
    }

    /// The same without a request for its address: a pool gives it.
    #[must_use]
    pub fn from_pool(self) -> Self {
        Self {
            requested: false,
            ..self
        }
    }

    /// The same with an algorithm asked for.
    #[must_use]
    pub fn by(self, algorithm: Algorithm) -> Self {
        self.annotated("naru.dev/algorithm", algorithm.name())
    }

    /// The same with an annotation.
    #[must_use]
    pub fn annotated(mut self, key: &str, value: &str) -> Self {
        self.annotations.insert(key.to_owned(), value.to_owned());
        self
    }

    /// The same with a field of its spec.
    #[must_use]
    pub fn with(mut self, field: &str, yaml: &str) -> Self {
        self.spec.insert(field.to_owned(), yaml.to_owned());
        self
    }

    /// The same with a port of the nodes.
    #[must_use]
    pub fn on_node(self, node_port: u16) -> Self {
        Self {
            node_port: Some(node_port),
            ..self
        }
    }

    /// Where clients find it over HTTP.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}:{}{path}", self.address, self.port)
    }

    /// The Service as YAML.
    pub fn yaml(&self) -> String {
        let Self {
            name,
            port,
            target_port,
            ..
        } = self;
        let mut metadata = format!("  name: {name}\n  namespace: default\n");
        if !self.annotations.is_empty() {
            metadata += "  annotations:\n";
        }
        for (key, value) in &self.annotations {
            // A JSON string is a YAML string whatever is in it.
            metadata += &format!("    {key}: {}\n", Value::from(value.as_str()));
        }
        let address = match self.requested {
            true => format!("  loadBalancerIP: {}\n", self.address),
            false => String::new(),
        };
        let fields = self.spec.iter();
        let fields: String = fields.map(|(of, it)| format!("  {of}: {it}\n")).collect();
        let node_port = self.node_port.map(|it| format!("      nodePort: {it}\n"));
        format!(
            "apiVersion: v1
kind: Service
metadata:
{metadata}spec:
  type: LoadBalancer
{address}  selector:
    app: {name}
{fields}  ports:
    - protocol: {}
      port: {port}
      targetPort: {target_port}
{}",
            self.protocol.name().to_uppercase(),
            node_port.unwrap_or_default()
        )
    }

    /// The only EndpointSlice of this service as YAML.
    pub fn endpoints_yaml(&self, endpoints: &[Endpoint]) -> String {
        self.slice_yaml(1, endpoints)
    }

    /// One of several EndpointSlices of this service as YAML, by its number.
    pub fn slice_yaml(&self, number: usize, endpoints: &[Endpoint]) -> String {
        let Self {
            name, target_port, ..
        } = self;
        let listed: String = endpoints.iter().map(Endpoint::yaml).collect();
        format!(
            "apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: {name}-{number}
  namespace: default
  labels:
    kubernetes.io/service-name: {name}
addressType: IPv4
ports:
  - name: \"\"
    protocol: {}
    port: {target_port}
endpoints:{}
{listed}",
            self.protocol.name().to_uppercase(),
            if endpoints.is_empty() { " []" } else { "" }
        )
    }
}

/// A pod as an EndpointSlice lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The pod's name.
    pub pod: String,
    /// The node that it is on.
    pub node: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// Takes new connections.
    pub ready: bool,
    /// Answers on the connections that it has.
    pub serving: bool,
    /// Is about to end.
    pub terminating: bool,
}

impl Endpoint {
    /// The same while it ends: it answers, and is to get nothing new.
    #[must_use]
    pub fn ending(self) -> Self {
        Self {
            ready: false,
            terminating: true,
            ..self
        }
    }

    fn yaml(&self) -> String {
        let Self {
            pod,
            node,
            address,
            ready,
            serving,
            terminating,
        } = self;
        format!(
            "  - addresses:
      - {address}
    conditions:
      ready: {ready}
      serving: {serving}
      terminating: {terminating}
    nodeName: {node}
    targetRef:
      kind: Pod
      name: {pod}
      namespace: default
"
        )
    }
}

impl From<&PodSpec> for Endpoint {
    fn from(pod: &PodSpec) -> Self {
        Self {
            pod: pod.name.clone(),
            node: pod.node.clone(),
            address: pod.address,
            ready: true,
            serving: true,
            terminating: false,
        }
    }
}

/// The Nodes of a topology as YAML, without some of them.
pub(crate) fn nodes_yaml(topology: &Topology, without: &[&str]) -> String {
    let listed = topology.nodes.iter();
    let listed = listed.filter(|it| !without.contains(&&*it.name));
    let nodes = listed.map(|node| {
        let addresses = topology.ip_families.addresses(node.address).into_iter();
        let address = |ip| format!("    - type: InternalIP\n      address: {ip}\n");
        let addresses: String = addresses.map(address).collect();
        format!(
            "apiVersion: v1
kind: Node
metadata:
  name: {name}
  labels: {{kubernetes.io/hostname: {name}}}
status:
  addresses:
{addresses}    - type: Hostname
      address: {name}
",
            name = node.name
        )
    });
    nodes.collect::<Vec<_>>().join("---\n")
}

/// A directory of manifests.
#[derive(Clone, Debug)]
pub struct Manifests {
    dir: PathBuf,
}

impl Manifests {
    /// Makes the directory.
    pub fn create(dir: impl Into<PathBuf>) -> Result<Self> {
        let dir = dir.into();
        fs::create_dir_all(&dir).map_err(Error::io(dir.display()))?;
        Ok(Self { dir })
    }

    /// Where it is.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes a Service, in place of the one that was there.
    pub fn service(&self, service: &ServiceSpec) -> Result<()> {
        self.write(&format!("{}.yaml", service.name), &service.yaml())
    }

    /// Writes a service's EndpointSlice, in place of the one that was there.
    pub fn endpoints<E: Into<Endpoint>>(
        &self,
        service: &ServiceSpec,
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<()> {
        let endpoints: Vec<Endpoint> = endpoints.into_iter().map(Into::into).collect();
        let file = format!("{}-endpoints.yaml", service.name);
        self.write(&file, &service.endpoints_yaml(&endpoints))
    }

    /// Removes a Service and its EndpointSlice.
    pub fn withdraw(&self, service: &str) -> Result<()> {
        self.remove(&format!("{service}.yaml"))?;
        self.remove(&format!("{service}-endpoints.yaml"))
    }

    /// Writes the Nodes of a topology.
    pub fn nodes(&self, topology: &Topology) -> Result<()> {
        self.write("nodes.yaml", &nodes_yaml(topology, &[]))
    }

    /// Writes a file so that a reader sees the old text or the new one: it is written
    /// beside the directory and moved in.
    pub fn write(&self, file: &str, text: &str) -> Result<()> {
        let path = self.dir.join(file);
        let draft = self.dir.with_extension(format!("{file}.draft"));
        fs::write(&draft, text).map_err(Error::io(draft.display()))?;
        fs::rename(&draft, &path).map_err(Error::io(path.display()))
    }

    /// Removes a file.
    pub fn remove(&self, file: &str) -> Result<()> {
        let path = self.dir.join(file);
        fs::remove_file(&path).map_err(Error::io(path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_reads_as_users_write_it() {
        let asking = ServiceSpec::nest_server().by(Algorithm::Maglev).yaml();
        let expected = "apiVersion: v1\nkind: Service\nmetadata:\n  name: nest-server\n  \
            namespace: default\n  annotations:\n    naru.dev/algorithm: \"maglev\"\nspec:\n  \
            type: LoadBalancer\n  loadBalancerIP: 192.168.56.11\n  selector:\n    \
            app: nest-server\n  ports:\n    - protocol: TCP\n      port: 80\n      targetPort: 3000\n";
        assert_eq!(asking, expected);
        let of_pool = ServiceSpec::nest_server().from_pool();
        let line = "  loadBalancerIP: 192.168.56.11\n";
        let expected = expected.replace(line, "");
        assert_eq!(of_pool.by(Algorithm::Maglev).yaml(), expected);
    }
}

//! Generates the Kubernetes YAML manifests that an agent reads from a directory.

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
    /// The name of the Service, also used for its manifest file.
    pub name: String,
    /// The VIP that clients connect to.
    pub address: Ipv4Addr,
    /// If true, the manifest requests `address` with `loadBalancerIP`. Otherwise `address` is the
    /// VIP that a pool is expected to allocate.
    pub requests_address: bool,
    /// The Service port that clients connect to.
    pub port: u16,
    /// The port that the pods listen on.
    pub target_port: u16,
    /// The transport protocol of the Service port.
    pub protocol: Protocol,
    /// The annotations of the Service.
    pub annotations: BTreeMap<String, String>,
    /// Additional fields of the Service's `spec`. Each value is one line of YAML.
    pub extra_spec_fields: BTreeMap<String, String>,
    /// The `nodePort` of the Service port, if any.
    pub node_port: Option<u16>,
}

impl ServiceSpec {
    /// Returns the tutorial's Service `nest-server`: VIP 192.168.56.11, port 80, target port 3000.
    pub fn nest_server() -> Self {
        Self::new("nest-server", Ipv4Addr::new(192, 168, 56, 11), 80, 3000)
    }

    /// Creates a TCP Service that requests `address` with `loadBalancerIP`.
    pub fn new(name: &str, address: Ipv4Addr, port: u16, target_port: u16) -> Self {
        Self {
            name: name.to_owned(),
            address,
            requests_address: true,
            port,
            target_port,
            protocol: Protocol::Tcp,
            annotations: BTreeMap::new(),
            extra_spec_fields: BTreeMap::new(),
            node_port: None,
        }
    }

    /// Sets the transport protocol.
    #[must_use]
    pub fn with_protocol(self, protocol: Protocol) -> Self {
        Self { protocol, ..self }
    }

    /// Omits `loadBalancerIP`, so that the VIP is allocated from a pool.
    #[must_use]
    pub fn with_pool_address(self) -> Self {
        Self {
            requests_address: false,
            ..self
        }
    }

    /// Sets the load-balancing algorithm with the `naru.dev/algorithm` annotation.
    #[must_use]
    pub fn with_algorithm(self, algorithm: Algorithm) -> Self {
        self.with_annotation("naru.dev/algorithm", algorithm.name())
    }

    /// Adds or replaces an annotation.
    #[must_use]
    pub fn with_annotation(mut self, key: &str, value: &str) -> Self {
        self.annotations.insert(key.to_owned(), value.to_owned());
        self
    }

    /// Sets a field of the Service's `spec` to a one-line YAML value.
    #[must_use]
    pub fn with_spec_field(mut self, field: &str, yaml: &str) -> Self {
        self.extra_spec_fields
            .insert(field.to_owned(), yaml.to_owned());
        self
    }

    /// Sets the `nodePort` of the Service port.
    #[must_use]
    pub fn with_node_port(self, node_port: u16) -> Self {
        Self {
            node_port: Some(node_port),
            ..self
        }
    }

    /// Returns the HTTP URL of `path` at the Service's VIP and port.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}:{}{path}", self.address, self.port)
    }

    /// Renders the Service manifest as YAML.
    pub fn to_yaml(&self) -> String {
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
            // JSON string syntax is valid YAML and escapes any content.
            metadata += &format!("    {key}: {}\n", Value::from(value.as_str()));
        }
        let address = match self.requests_address {
            true => format!("  loadBalancerIP: {}\n", self.address),
            false => String::new(),
        };
        let fields = self.extra_spec_fields.iter();
        let fields: String = fields
            .map(|(key, value)| format!("  {key}: {value}\n"))
            .collect();
        let node_port = self
            .node_port
            .map(|port| format!("      nodePort: {port}\n"));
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

    /// Renders a single EndpointSlice for this Service as YAML.
    pub fn endpoints_yaml(&self, endpoints: &[Endpoint]) -> String {
        self.endpoint_slice_yaml(1, endpoints)
    }

    /// Renders an EndpointSlice named `SERVICE-NUMBER` as YAML, for a Service that has several
    /// slices.
    pub fn endpoint_slice_yaml(&self, number: usize, endpoints: &[Endpoint]) -> String {
        let Self {
            name, target_port, ..
        } = self;
        let entries: String = endpoints.iter().map(Endpoint::to_yaml).collect();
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
{entries}",
            self.protocol.name().to_uppercase(),
            if endpoints.is_empty() { " []" } else { "" }
        )
    }
}

/// An endpoint of an EndpointSlice: a pod's address, node and conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The pod's name, written to `targetRef`.
    pub pod: String,
    /// The name of the node that runs the pod.
    pub node: String,
    /// The pod's IP address.
    pub address: Ipv4Addr,
    /// The `ready` condition: the pod accepts new connections.
    pub ready: bool,
    /// The `serving` condition: the pod can handle traffic, even if it is terminating.
    pub serving: bool,
    /// The `terminating` condition: the pod is shutting down.
    pub terminating: bool,
}

impl Endpoint {
    /// Marks the endpoint as terminating and not ready. It keeps serving, but should get no new
    /// connections.
    #[must_use]
    pub fn into_terminating(self) -> Self {
        Self {
            ready: false,
            terminating: true,
            ..self
        }
    }

    fn to_yaml(&self) -> String {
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

/// Renders the Node objects of a topology as YAML, omitting `absent_nodes`.
pub(crate) fn nodes_yaml(topology: &Topology, absent_nodes: &[&str]) -> String {
    let nodes = topology.nodes.iter();
    let nodes = nodes.filter(|node| !absent_nodes.contains(&&*node.name));
    let nodes = nodes.map(|node| {
        let addresses = topology.ip_families.map_address(node.address).into_iter();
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

/// A directory of YAML manifests for agents to read.
#[derive(Clone, Debug)]
pub struct Manifests {
    dir: PathBuf,
}

impl Manifests {
    /// Creates the manifest directory, including any missing parents.
    pub fn create(dir: impl Into<PathBuf>) -> Result<Self> {
        let dir = dir.into();
        fs::create_dir_all(&dir).map_err(Error::io(dir.display()))?;
        Ok(Self { dir })
    }

    /// Returns the path of the manifest directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes or replaces the manifest of a Service.
    pub fn write_service(&self, service: &ServiceSpec) -> Result<()> {
        self.write_file(&format!("{}.yaml", service.name), &service.to_yaml())
    }

    /// Writes or replaces the EndpointSlice of a Service.
    pub fn write_endpoints<E: Into<Endpoint>>(
        &self,
        service: &ServiceSpec,
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<()> {
        let endpoints: Vec<Endpoint> = endpoints.into_iter().map(Into::into).collect();
        let file = format!("{}-endpoints.yaml", service.name);
        self.write_file(&file, &service.endpoints_yaml(&endpoints))
    }

    /// Removes the manifests of a Service and its EndpointSlice.
    pub fn remove_service(&self, service: &str) -> Result<()> {
        self.remove_file(&format!("{service}.yaml"))?;
        self.remove_file(&format!("{service}-endpoints.yaml"))
    }

    /// Writes the Node objects of a topology to `nodes.yaml`.
    pub fn write_nodes(&self, topology: &Topology) -> Result<()> {
        self.write_file("nodes.yaml", &nodes_yaml(topology, &[]))
    }

    /// Writes a file atomically: creates it outside the watched directory, then renames it into
    /// place.
    pub fn write_file(&self, file: &str, text: &str) -> Result<()> {
        let path = self.dir.join(file);
        let temp_path = self.dir.with_extension(format!("{file}.draft"));
        fs::write(&temp_path, text).map_err(Error::io(temp_path.display()))?;
        fs::rename(&temp_path, &path).map_err(Error::io(path.display()))
    }

    /// Removes a file from the manifest directory.
    pub fn remove_file(&self, file: &str) -> Result<()> {
        let path = self.dir.join(file);
        fs::remove_file(&path).map_err(Error::io(path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_yaml_contains_load_balancer_ip_only_if_the_address_is_requested() {
        let with_address = ServiceSpec::nest_server()
            .with_algorithm(Algorithm::Maglev)
            .to_yaml();
        let expected = "apiVersion: v1\nkind: Service\nmetadata:\n  name: nest-server\n  \
            namespace: default\n  annotations:\n    naru.dev/algorithm: \"maglev\"\nspec:\n  \
            type: LoadBalancer\n  loadBalancerIP: 192.168.56.11\n  selector:\n    \
            app: nest-server\n  ports:\n    - protocol: TCP\n      port: 80\n      targetPort: 3000\n";
        assert_eq!(with_address, expected);
        let from_pool = ServiceSpec::nest_server().with_pool_address();
        let line = "  loadBalancerIP: 192.168.56.11\n";
        let expected = expected.replace(line, "");
        assert_eq!(
            from_pool.with_algorithm(Algorithm::Maglev).to_yaml(),
            expected
        );
    }
}

//! Generates the files in `vagrant/` that describe a topology as virtual machines.
//!
//! The files are checked in, so that Vagrant works without building Naru first. `cargo xtask docs`
//! regenerates them.

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use ipnet::Ipv4Net;
use serde::{Serialize, Serializer};

use crate::manifests::{Endpoint, ServiceSpec, nodes_yaml};
use crate::topology::{Role, Topology};

/// The contents of `vagrant/topology.json`, from which Vagrant creates virtual machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Testbed {
    /// The name of the topology, such as `nuc`.
    pub name: String,
    /// The subnet that all machines share.
    #[serde(serialize_with = "serialize_subnet")]
    #[serde(rename = "lan")]
    pub lan_subnet: Ipv4Net,
    /// The pod CIDR, used if Kubernetes is installed.
    #[serde(serialize_with = "serialize_subnet")]
    #[serde(rename = "pods")]
    pub pod_cidr: Ipv4Net,
    /// The VIP of the Service that every node serves.
    pub vip: Ipv4Addr,
    /// All virtual machines: the nodes first, then the clients.
    pub machines: Vec<Machine>,
}

/// A virtual machine of the Vagrant testbed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Machine {
    /// The machine's host name.
    pub name: String,
    /// The machine's role: control plane, worker or client.
    pub role: MachineRole,
    /// The machine's IP address on the LAN.
    pub address: Ipv4Addr,
}

/// The role of a virtual machine in the testbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineRole {
    /// The node that runs the Kubernetes control plane, if Kubernetes is installed.
    ControlPlane,
    /// A node that does not run the control plane.
    Worker,
    /// A machine outside the cluster that only sends requests.
    Client,
}

/// The port of the HTTP server that each node runs as a backend.
const BACKEND_PORT: u16 = 3000;

// === impl Testbed ===

impl Testbed {
    /// Converts a topology to a testbed. VirtualBox and libvirt give the LAN's first address to the
    /// host, so a client with that address gets the last free address instead.
    pub fn new(topology: &Topology) -> Self {
        let nodes = topology.nodes.iter().map(|node| Machine {
            name: node.name.clone(),
            role: match node.role {
                Role::ControlPlane => MachineRole::ControlPlane,
                Role::Worker => MachineRole::Worker,
            },
            address: node.address,
        });
        let mut machines: Vec<Machine> = nodes.collect();
        for client in &topology.clients {
            let is_taken = |address: &Ipv4Addr| {
                machines.iter().any(|machine| machine.address == *address)
                    || topology
                        .clients
                        .iter()
                        .any(|other| other.address == *address)
            };
            let host_address = u32::from(topology.lan_subnet.network()) + 1;
            let address = if u32::from(client.address) == host_address {
                let last = u32::from(topology.lan_subnet.broadcast()) - 1;
                let mut free = (host_address + 1..=last).rev().map(Ipv4Addr::from);
                free.find(|address| !is_taken(address))
                    .unwrap_or(client.address)
            } else {
                client.address
            };
            machines.push(Machine {
                name: client.name.clone(),
                role: MachineRole::Client,
                address,
            });
        }
        Self {
            name: topology.name.clone(),
            lan_subnet: topology.lan_subnet,
            pod_cidr: topology.cluster_cidr,
            vip: testbed_service().address,
            machines,
        }
    }

    /// Returns the cluster nodes, without the clients.
    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.machines
            .iter()
            .filter(|machine| machine.role != MachineRole::Client)
    }

    /// Returns the client machines.
    pub fn clients(&self) -> impl Iterator<Item = &Machine> {
        self.machines
            .iter()
            .filter(|machine| machine.role == MachineRole::Client)
    }
}

/// Renders the Vagrant files as pairs of path (relative to `vagrant/`) and content:
/// `topology.json`, and the manifests that make the nodes themselves the HTTP backends when
/// Kubernetes is not installed.
pub fn render_files(topology: &Topology) -> Vec<(&'static str, String)> {
    let testbed = Testbed::new(topology);
    let service = testbed_service();
    let endpoints: Vec<Endpoint> = testbed
        .nodes()
        .map(|node| Endpoint {
            pod: format!("{}-{}", service.name, node.name),
            node: node.name.clone(),
            address: node.address,
            ready: true,
            serving: true,
            terminating: false,
        })
        .collect();
    let header =
        "# Generated by `cargo xtask docs` from tests/lab/src/topology.rs. Edit that file.\n";
    vec![
        ("topology.json", format!("{}\n", to_pretty_json(&testbed))),
        (
            "manifests/nodes.yaml",
            format!("{header}{}", nodes_yaml(topology, &[])),
        ),
        (
            "manifests/nest-server.yaml",
            format!("{header}{}", service.to_yaml()),
        ),
        (
            "manifests/nest-server-endpoints.yaml",
            format!("{header}{}", service.endpoints_yaml(&endpoints)),
        ),
    ]
}

/// Writes the Vagrant files for `topology` under `dir`.
///
/// # Errors
/// Returns an error if a directory or file cannot be written.
pub fn write_files(topology: &Topology, dir: &Path) -> io::Result<()> {
    for (file, text) in render_files(topology) {
        let path = dir.join(file);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&path, text)?;
    }
    Ok(())
}

/// Returns the testbed's Service. It has an active health check, because without Kubernetes nothing
/// else detects a failed node.
fn testbed_service() -> ServiceSpec {
    ServiceSpec::new(
        "nest-server",
        ServiceSpec::nest_server().address,
        ServiceSpec::nest_server().port,
        BACKEND_PORT,
    )
    .with_annotation(
        "naru.dev/health-check",
        "http:/ interval=2s timeout=1s rise=1 fall=2",
    )
}

fn serialize_subnet<S: Serializer>(network: &Ipv4Net, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(network)
}

fn to_pretty_json(testbed: &Testbed) -> String {
    // Serialization cannot fail, because the testbed contains only strings, lists and structs.
    serde_json::to_string_pretty(testbed).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns the repository's `vagrant/` directory.
    fn vagrant_dir() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../vagrant"))
    }

    #[test]
    fn checked_in_vagrant_files_match_the_generated_ones() {
        for (file, text) in render_files(&Topology::three_nodes_five_pods()) {
            let found = fs::read_to_string(vagrant_dir().join(file)).unwrap_or_default();
            assert_eq!(
                found, text,
                "vagrant/{file}: run `cargo xtask docs` and commit it"
            );
        }
    }

    #[test]
    fn vm_addresses_are_unique_and_avoid_the_address_of_the_hypervisor_host() {
        let testbed = Testbed::new(&Topology::three_nodes_five_pods());
        let client = testbed.clients().next().unwrap();
        assert_eq!(client.address, Ipv4Addr::new(192, 168, 56, 254));
        let mut addresses: Vec<_> = testbed
            .machines
            .iter()
            .map(|machine| machine.address)
            .collect();
        addresses.push(testbed.vip);
        addresses.sort_unstable();
        addresses.dedup();
        assert_eq!(addresses.len(), 5);
        assert!(
            addresses
                .iter()
                .all(|address| testbed.lan_subnet.contains(address))
        );
    }

    #[test]
    fn generated_endpoint_slice_lists_every_node_as_a_backend() {
        let files = render_files(&Topology::three_nodes_five_pods());
        let (_, endpoints) = files.last().unwrap();
        for node in Topology::three_nodes_five_pods().nodes {
            assert!(endpoints.contains(&format!("- {}\n", node.address)));
            assert!(endpoints.contains(&format!("nodeName: {}\n", node.name)));
        }
    }
}

//! The configuration that the operator edits, and its text in a configuration file or in manifests.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
};

use fastrand::Rng;
use serde_json::{Value, json};

use super::{HOST_COUNT, SERVER_COUNT, VIP};

/// The service's ports. The second one comes and goes.
pub(super) const PORTS: [u16; 2] = [80, 81];
pub(super) const SERVER_PORT: u16 = 3000;

/// The contents of one host's file.
#[derive(Clone, Debug)]
pub(super) struct Config {
    pub(super) host_count: usize,
    pub(super) weight_by_server: BTreeMap<usize, u32>,
    uses_dsr: bool,
    pub(super) uses_maglev: bool,
    has_second_port: bool,
    /// The servers of another service, which clients on the LAN do not use.
    servers_of_other_service: BTreeSet<usize>,
}

#[derive(Clone, Debug)]
pub(super) enum Edit {
    Servers(BTreeSet<usize>),
    /// New servers for the service. Another service gets the present ones, as in a blue/green switch.
    SwitchServers(BTreeSet<usize>),
    Weight {
        server: usize,
        weight: u32,
    },
    UsesDsr(bool),
    UsesMaglev(bool),
    HasSecondPort(bool),
    /// Adds the last host with its first server, or removes it with all its servers.
    HostCount(usize),
}

pub(super) fn host_name(host: usize) -> String {
    format!("nuc0{}", host + 1)
}

pub(super) const fn host_address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 56, 101 + host as u8)
}

/// Returns the address that the lab gives to the pod with this number.
pub(super) fn server_address(server: usize) -> SocketAddr {
    let (host, position) = (server % HOST_COUNT, server / HOST_COUNT);
    SocketAddr::from(([10, 244, 1 + host as u8, 2 + position as u8], SERVER_PORT))
}

/// Draws at least one server of the first `host_count` hosts.
fn draw_servers(rng: &mut Rng, host_count: usize) -> BTreeSet<usize> {
    let candidates = (0..SERVER_COUNT).filter(|server| server % HOST_COUNT < host_count);
    let count = rng.usize(1..=4);
    rng.choose_multiple(candidates, count).into_iter().collect()
}

impl Edit {
    pub(super) fn draw(rng: &mut Rng, host_count: usize) -> Self {
        match rng.u8(..8) {
            0..2 => Self::Servers(draw_servers(rng, host_count)),
            2..4 => Self::SwitchServers(draw_servers(rng, host_count)),
            4 => Self::Weight {
                server: rng.usize(..SERVER_COUNT),
                weight: rng.u32(..3),
            },
            5 => Self::UsesDsr(rng.bool()),
            6 => Self::UsesMaglev(rng.bool()),
            _ => Self::HasSecondPort(rng.bool()),
        }
    }
}

impl Config {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let host_count = rng.usize(HOST_COUNT - 1..=HOST_COUNT);
        let servers = draw_servers(rng, host_count).into_iter();
        Self {
            host_count,
            weight_by_server: servers.map(|server| (server, 1)).collect(),
            uses_dsr: rng.u8(..4) > 0,
            uses_maglev: rng.bool(),
            has_second_port: rng.bool(),
            servers_of_other_service: BTreeSet::new(),
        }
    }

    pub(super) fn apply(&mut self, edit: &Edit) {
        match *edit {
            Edit::Servers(ref servers) => {
                self.weight_by_server = servers.iter().map(|&server| (server, 1)).collect();
            }
            Edit::SwitchServers(ref servers) => {
                self.servers_of_other_service = self.weight_by_server.keys().copied().collect();
                self.apply(&Edit::Servers(servers.clone()));
            }
            Edit::Weight { server, weight } => {
                self.weight_by_server
                    .entry(server)
                    .and_modify(|old| *old = weight);
            }
            Edit::UsesDsr(is_on) => self.uses_dsr = is_on,
            Edit::UsesMaglev(is_on) => self.uses_maglev = is_on,
            Edit::HasSecondPort(is_on) => self.has_second_port = is_on,
            Edit::HostCount(count) => {
                self.host_count = count;
                self.weight_by_server.insert(HOST_COUNT - 1, 1);
                (self.weight_by_server).retain(|server, _| server % HOST_COUNT < count);
                (self.servers_of_other_service).retain(|server| server % HOST_COUNT < count);
            }
        }
    }

    pub(super) fn list_ports(&self) -> &'static [u16] {
        &PORTS[..1 + usize::from(self.has_second_port)]
    }

    /// Returns the text of the file. JSON is YAML too.
    pub(super) fn render(&self, uses_manifests: bool) -> String {
        let mode = if self.uses_dsr { "dsr" } else { "nat" };
        let algorithm = if self.uses_maglev {
            "maglev"
        } else {
            "round-robin"
        };
        match uses_manifests {
            true => self.render_manifests(mode, algorithm),
            false => format!("{:#}\n", self.render_config_file(mode, algorithm)),
        }
    }

    fn render_config_file(&self, mode: &str, algorithm: &str) -> Value {
        let backend = |server: usize, weight: u32| json!({"address": server_address(server), "weight": weight, "node": host_name(server % HOST_COUNT)});
        let nodes = (0..self.host_count).map(|host| (host_name(host), json!(host_address(host))));
        let mut web = json!({
            "name": "web",
            "frontends": Value::from_iter(self.list_ports().iter().map(|port| format!("{VIP}:{port}"))),
            "mode": mode,
            "algorithm": algorithm,
            "backends": Value::from_iter(self.weight_by_server.iter().map(|(&server, &weight)| backend(server, weight))),
        });
        if self.uses_maglev {
            web["maglev_slots"] = json!(1021);
        }
        let other = json!({
            "frontend": "192.168.56.12:80",
            "backends": Value::from_iter(self.servers_of_other_service.iter().map(|&server| backend(server, 1))),
        });
        json!({"nodes": Value::from_iter(nodes), "services": [web, other]})
    }

    fn render_manifests(&self, mode: &str, algorithm: &str) -> String {
        let weights = self.weight_by_server.iter();
        let weights =
            weights.map(|(&server, weight)| format!("{}={weight}", server_address(server).ip()));
        let mut annotations = json!({
            "naru.dev/mode": mode,
            "naru.dev/algorithm": algorithm,
            "naru.dev/weights": Vec::from_iter(weights).join(","),
        });
        if self.uses_maglev {
            annotations["naru.dev/maglev-slots"] = json!("1021");
        }
        let web = json!({"type": "LoadBalancer", "loadBalancerIP": VIP, "clusterIP": "10.96.0.5"});
        let servers = self.weight_by_server.keys();
        let nodes = (0..self.host_count).map(|host| {
            json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": host_name(host)},
                "status": {"addresses": [{"type": "InternalIP", "address": host_address(host)}]},
            })
        });
        let objects = nodes
            .chain(build_service(
                ("web", annotations, web),
                self.list_ports(),
                servers,
            ))
            .chain(build_service(
                ("other", json!({}), json!({"clusterIP": "10.96.0.6"})),
                &PORTS[..1],
                self.servers_of_other_service.iter(),
            ));
        Vec::from_iter(objects.map(|object| format!("{object}\n"))).join("---\n")
    }
}

/// Returns a Service and its EndpointSlice.
fn build_service<'a>(
    (name, annotations, mut spec): (&str, Value, Value),
    ports: &[u16],
    servers: impl Iterator<Item = &'a usize>,
) -> [Value; 2] {
    let list_ports = |target: fn(u16) -> u16| {
        Value::from_iter(
            ports
                .iter()
                .map(|&port| json!({"name": format!("p{port}"), "port": target(port)})),
        )
    };
    spec["ports"] = list_ports(|port| port);
    let endpoints = servers.map(|&server| {
        json!({"addresses": [server_address(server).ip()], "nodeName": host_name(server % HOST_COUNT)})
    });
    [
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "annotations": annotations}, "spec": spec}),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "ports": list_ports(|_| SERVER_PORT), "endpoints": Value::from_iter(endpoints),
        }),
    ]
}

//! Renders a scenario's files and agent arguments, with exactly the options that the docs give.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use ipnet::{IpNet, Ipv4Net};
use serde_json::{Map, Value as Json, json};

use super::{
    Scenario,
    Value::{self, *},
    network::BRIDGED_GUEST_HOST,
    plan::{
        BACKEND_PORT, Backend, GUEST_NETWORK, HEARTBEAT_NETWORK, LAN, LAST_PORT, NODE_ADDRESSES,
        POD_NETWORK, REMOTE_NETWORK, VPN_NETWORK, host_in, node_name,
    },
    value::GROUPS,
};

/// The name of the service in files, commands and the status.
const SERVICE_NAME: &str = "web";
const AFFINITY_SECONDS: u32 = 600;

/// The configuration of one node.
pub(super) struct Configuration<'a> {
    pub(super) scenario: Scenario,
    /// The addresses that the nodes have on the LAN now.
    pub(super) node_addresses: &'a [Ipv4Addr],
    /// Whether the edit of the scenario's event has reached this node.
    pub(super) is_edited: bool,
}

impl Configuration<'_> {
    /// Returns the arguments of a node's agent, which reads its file from `file`.
    pub(super) fn render_arguments(&self, node: u8, file: &Path, key: &Path) -> Vec<String> {
        let (scenario, file, key) = (self.scenario, file.display(), key.display());
        let mut options = Vec::new();
        if self.has(Flags) {
            let frontends = self.render_frontends(scenario.vip()).into_iter();
            options.extend(frontends.map(|frontend| format!("--vip={frontend}")));
            let backends = scenario.backends().into_iter();
            options.extend(
                backends.map(|backend| format!("--backend={}", self.render_backend(&backend))),
            );
            options.extend(self.algorithm().map(|name| format!("--algorithm={name}")));
            options.extend(self.if_has(NatFromVip, "--default-snat-source=vip".to_owned()));
        } else if self.has(Manifests) {
            options.push(format!("--manifests={file}"));
        } else {
            options.push(format!("--config={file}"));
        }
        if scenario.has_any(GROUPS) {
            options.push(format!("--gossip-key={key}"));
        }
        if scenario.has_any(&[Join, Floating, FloatingService]) {
            let other = match self.has(HeartbeatCable) {
                true => host_in(HEARTBEAT_NETWORK, 2 - node),
                false => self.node_addresses[usize::from(node == 0)],
            };
            options.push(format!("--join={other}"));
        }
        let snat_address = format!("--snat-address={}", scenario.snat_address(node));
        options.extend(self.if_has(NatFromAddress, snat_address));
        options.extend(self.if_has(FastHeartbeat, "--heartbeat-interval=10ms".to_owned()));
        // The default would choose native XDP on a card that has it, but never does on a veth.
        options.extend(self.if_has(NativeXdp, "--attach=native".to_owned()));
        options
    }

    /// Returns the manifests or the configuration file.
    pub(super) fn render_file(&self) -> String {
        let document = match self.has(Manifests) {
            true => self.render_manifests(),
            false => self.render_configuration_file(),
        };
        format!("{document:#}\n")
    }

    fn render_configuration_file(&self) -> Json {
        let scenario = self.scenario;
        let mut file = Map::new();
        let mut services = Vec::new();
        if !self.has(Floating) {
            services.push(self.render_service());
        }
        services.extend(self.added_vip().map(|vip| {
            let backend = scenario.backend_address(&scenario.backends()[0]);
            json!({"frontend": SocketAddr::new(vip, 80), "backends": [backend]})
        }));
        if !services.is_empty() {
            file.insert("services".to_owned(), services.into_iter().rev().collect());
        }
        if self.has(Dsr) {
            let nodes = (0..).zip(self.node_addresses);
            let nodes = nodes.map(|(node, ip)| (node_name(node), json!(scenario.ip(*ip))));
            file.insert("nodes".to_owned(), nodes.collect());
        }
        if scenario.has_any(&[Floating, FloatingService]) {
            let mut addresses = vec![scenario.vip()];
            addresses.extend(self.if_has(Dnat, scenario.servers_gateway()));
            let priorities = (0..scenario.node_count()).map(|node| (node_name(node), 100 - node));
            let mut entry =
                json!({"addresses": addresses, "priority": Json::from_iter(priorities)});
            if self.has(Floating) {
                entry["health_checks"] = json!([{"check": "tcp", "port": BACKEND_PORT}]);
            }
            file.insert("floating_addresses".to_owned(), json!([entry]));
        }
        file.into()
    }

    fn render_service(&self) -> Json {
        let backends = self.scenario.backends().into_iter().map(|backend| {
            let address = self.render_backend(&backend);
            match backend.node.filter(|_| self.scenario.node_count() > 1) {
                Some(node) => json!({"address": address, "node": node_name(node)}),
                None => json!(address),
            }
        });
        let check = json!({"check": "tcp", "port": BACKEND_PORT, "interval": "1s"});
        collect_fields([
            ("name", Some(json!(SERVICE_NAME))),
            (
                "frontends",
                Some(json!(self.render_frontends(self.scenario.vip()))),
            ),
            ("backends", Some(backends.collect())),
            ("algorithm", self.algorithm().map(Json::from)),
            ("mode", self.mode().map(Json::from)),
            (
                "snat_source",
                self.if_has(NatFromVip, json!("vip"))
                    .or(self.if_has(LocalhostSource, json!("localhost"))),
            ),
            (
                "session_affinity",
                self.if_has(Affinity, json!(AFFINITY_SECONDS)),
            ),
            ("source_ranges", self.source_ranges()),
            ("health_check", self.if_has(HealthCheck, check)),
        ])
    }

    fn render_manifests(&self) -> Json {
        let families = self.scenario.families();
        let nodes = (0..).zip(self.node_addresses).map(|(node, address)| {
            let addresses = families.map_address(*address).into_iter();
            let addresses = addresses.map(|ip| json!({"type": "InternalIP", "address": ip}));
            json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": node_name(node)},
                "status": {"addresses": Json::from_iter(addresses)},
            })
        });
        let added = self.added_vip().map(|vip| ("added", vip));
        let services = added
            .into_iter()
            .chain([(SERVICE_NAME, self.scenario.vip())]);
        let services = services.flat_map(|(name, vip)| {
            [
                self.render_service_object(name, vip),
                self.render_slice(name),
            ]
        });
        json!({"apiVersion": "v1", "kind": "List", "items": Json::from_iter(nodes.chain(services))})
    }

    fn render_service_object(&self, name: &str, vip: IpAddr) -> Json {
        let ranges = self
            .protocols()
            .map(|protocol| format!("{BACKEND_PORT}-{LAST_PORT}/{protocol}"));
        let ranges = json!(ranges.collect::<Vec<_>>().join(","));
        let check = json!(format!("tcp interval=1s port={BACKEND_PORT}"));
        let annotations = collect_fields([
            ("naru.dev/algorithm", self.algorithm().map(Json::from)),
            ("naru.dev/mode", self.mode().map(Json::from)),
            (
                "naru.dev/snat-source",
                self.if_has(NatFromVip, json!("vip")),
            ),
            ("naru.dev/port-ranges", self.has_range().then_some(ranges)),
            ("naru.dev/health-check", self.if_has(HealthCheck, check)),
        ]);
        // A range comes in addition to `spec.ports`, which then must not have the clients' port.
        let port = match self.has_range() {
            true if self.has(Direct) => BACKEND_PORT - 1,
            true => 80,
            false => self.scenario.frontend().port(),
        };
        let spec = collect_fields([
            ("type", Some(json!("LoadBalancer"))),
            ("loadBalancerIP", Some(json!(vip))),
            ("ipFamilies", Some(json!([self.family_name()]))),
            ("ports", Some(self.render_ports(port))),
            ("sessionAffinity", self.if_has(Affinity, json!("ClientIP"))),
            ("loadBalancerSourceRanges", self.source_ranges()),
        ]);
        let metadata = json!({"name": name, "namespace": "default", "annotations": annotations});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    }

    fn render_slice(&self, name: &str) -> Json {
        let endpoints = self.scenario.backends().into_iter().map(|backend| {
            collect_fields([
                (
                    "addresses",
                    Some(json!([self.scenario.ip(backend.address)])),
                ),
                ("nodeName", backend.node.map(|node| json!(node_name(node)))),
            ])
        });
        let port = BACKEND_PORT - u16::from(self.has_range() && self.has(Direct));
        let labels = json!({"kubernetes.io/service-name": name});
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": "default", "labels": labels},
            "addressType": self.family_name(),
            "ports": self.render_ports(port), "endpoints": Json::from_iter(endpoints),
        })
    }

    fn render_ports(&self, port: u16) -> Json {
        let entry =
            |name: &str| json!({"name": name, "protocol": name.to_uppercase(), "port": port});
        self.protocols().map(entry).collect()
    }

    fn render_frontends(&self, vip: IpAddr) -> Vec<String> {
        let port = self.scenario.frontend().port();
        let mut frontend = match (self.has(Wildcard), self.has(Ipv6)) {
            (true, true) => format!("[::]:{port}"),
            (true, false) => format!(":{port}"),
            (false, _) => SocketAddr::new(vip, port).to_string(),
        };
        if self.has_range() {
            frontend += &format!("-{LAST_PORT}");
        }
        let protocols = self.protocols();
        protocols
            .map(|protocol| format!("{frontend}/{protocol}"))
            .collect()
    }

    fn render_backend(&self, backend: &Backend) -> String {
        let address = self.scenario.backend_address(backend);
        let name = self
            .if_has(Localhost, "localhost")
            .or(self.if_has(NamedBackends, &backend.name));
        let with_port = name.map_or_else(
            || address.to_string(),
            |name| format!("{name}:{BACKEND_PORT}"),
        );
        match self.has_range() {
            true if self.has(Flags) => with_port.replace(&format!(":{BACKEND_PORT}"), ":*"),
            true => name.map_or_else(|| address.ip().to_string(), str::to_owned),
            false => with_port,
        }
    }

    /// Returns the networks of all clients, which leave out the router.
    fn source_ranges(&self) -> Option<Json> {
        let on_lan = [2, BRIDGED_GUEST_HOST].map(|host| Ipv4Net::from(host_in(LAN, host)));
        let others = [
            NODE_ADDRESSES,
            REMOTE_NETWORK,
            VPN_NETWORK,
            GUEST_NETWORK,
            POD_NETWORK,
        ];
        let networks = on_lan.into_iter().chain(others);
        let networks = networks.map(|network| IpNet::to_string(&self.scenario.net(network)));
        self.if_has(SourceRanges, networks.collect())
    }

    fn added_vip(&self) -> Option<IpAddr> {
        let vip = self.scenario.ip(host_in(LAN, 11));
        self.if_has(ServiceAdded, vip).filter(|_| self.is_edited)
    }

    fn has_range(&self) -> bool {
        self.has(PortRange) || self.has(PortWidened) && self.is_edited
    }

    fn protocols(&self) -> impl Iterator<Item = &'static str> + use<> {
        let protocols = [self.if_has(Tcp, "tcp"), self.if_has(Udp, "udp")];
        protocols.into_iter().flatten()
    }

    fn algorithm(&self) -> Option<String> {
        self.find_name(&[Maglev, LeastConnections])
    }

    fn mode(&self) -> Option<String> {
        self.find_name(&[Dsr, Direct, Dnat])
    }

    fn family_name(&self) -> &'static str {
        if self.has(Ipv6) { "IPv6" } else { "IPv4" }
    }

    /// Returns the name of the scenario's value among `values`, which is also Naru's name for it.
    fn find_name(&self, values: &[Value]) -> Option<String> {
        let found = values.iter().find(|value| self.has(**value));
        found.map(Value::to_string)
    }

    fn if_has<T>(&self, value: Value, result: T) -> Option<T> {
        self.has(value).then_some(result)
    }

    fn has(&self, value: Value) -> bool {
        self.scenario.has(value)
    }
}

/// Returns an object of the fields that have a value.
fn collect_fields<const N: usize>(fields: [(&str, Option<Json>); N]) -> Json {
    let fields = fields.into_iter();
    fields
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
}

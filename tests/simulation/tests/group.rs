//! A group of nodes with two servers, a client and a router, and the configurations that the tests give it.

use std::net::{Ipv4Addr, SocketAddrV4};

use lb_findings::{FindingId, Severity};
use naru_simulation::{Host, Switch, wait_until};

pub(crate) const FLOATING_IP: Ipv4Addr = Switch::LAN.address(1);
pub(crate) const VIP: Ipv4Addr = Switch::LAN.address(11);
pub(crate) const WEB: SocketAddrV4 = SocketAddrV4::new(VIP, 80);
pub(crate) const DNS: SocketAddrV4 = SocketAddrV4::new(VIP, 53);
pub(crate) const GOSSIP_PORT: u16 = 7947;
/// The port of the servers on the nodes, for which Naru translates the frontend's.
pub(crate) const PORT_ON_NODES: u16 = 8080;
/// The field of a service that checks [`CHECKED_PORT`].
pub(crate) const HEALTH_CHECK: &str = "health_check: {check: tcp, port: 9}";
pub(crate) const CHECKED_PORT: u16 = 9;

pub(crate) struct Group {
    pub(crate) nodes: Vec<Host>,
    pub(crate) servers: [Host; 2],
    pub(crate) client: Host,
    /// The switch on which the nodes gossip.
    pub(crate) gossip_switch: Switch,
    /// Further options of all agents.
    pub(crate) options: Vec<String>,
}

/// The way in which clients reach the backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Nat,
    NatFromVip,
    /// The backends are servers on the nodes.
    Dsr,
    Direct,
}

impl Group {
    pub(crate) fn new(node_count: usize) -> Self {
        let nodes =
            (1..=node_count as u8).map(|number| Host::add(&format!("nuc{number}"), 100 + number));
        let group = Self {
            nodes: nodes.collect(),
            servers: [21, 22].map(|number| Host::add(&format!("server{number}"), number)),
            client: Host::add("client", 201),
            gossip_switch: Switch::LAN,
            options: Vec::new(),
        };
        Host::add("router", 254);
        for server in group.servers {
            server.set_serving(WEB.port(), true);
            server.set_serving(DNS.port(), true);
        }
        group
            .nodes
            .iter()
            .for_each(|node| node.set_serving(PORT_ON_NODES, true));
        group
            .nodes
            .iter()
            .chain(&group.servers)
            .for_each(|host| host.set_serving(CHECKED_PORT, true));
        group
    }

    /// Gives the nodes a second card, on which they gossip.
    pub(crate) fn add_heartbeat_cable(&mut self) {
        self.gossip_switch = Switch::add();
        for node in &self.nodes {
            node.add_card(self.gossip_switch, node.ip().octets()[3]);
        }
    }

    fn gossip_address(&self, node: Host) -> Ipv4Addr {
        self.gossip_switch.address(node.ip().octets()[3])
    }

    /// Writes the configuration file of one node: the list of nodes, and `text`.
    pub(crate) fn configure_node(&self, node: Host, text: &str) {
        let nodes = self
            .nodes
            .iter()
            .map(|node| format!("  {}: {}\n", node.name(), self.gossip_address(*node)));
        node.write_file(
            "config/naru.yaml",
            &format!("nodes:\n{}{text}", String::from_iter(nodes)),
        );
    }

    pub(crate) fn configure(&self, text: &str) {
        self.nodes
            .iter()
            .for_each(|node| self.configure_node(*node, text));
    }

    /// Writes the manifests of one node: a LoadBalancer Service for each of `vips`, and the Nodes with the fields
    /// from `describe_node`.
    pub(crate) fn write_manifests(
        &self,
        node: Host,
        vips: &[Ipv4Addr],
        describe_node: impl Fn(Host) -> NodeFields,
    ) {
        let nodes = self.nodes.iter().map(|&node| {
            let NodeFields { is_cordoned, is_network_unavailable } = describe_node(node);
            let condition = if is_network_unavailable { "True" } else { "False" };
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: {}}}, spec: {{unschedulable: {is_cordoned}}}, status: {{
                  addresses: [{{type: InternalIP, address: {}}}], conditions: [{{type: NetworkUnavailable, status: '{condition}'}}]}}}}",
                node.name(),
                node.ip(),
            )
        });
        let services = vips.iter().map(|vip| {
            let name = format!("web{}", vip.octets()[3]);
            format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
                  spec: {{type: LoadBalancer, loadBalancerIP: {vip}, ports: [{{port: 80}}]}}}}\n---\n\
                 {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{{port: 80}}],
                  metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}, endpoints: [{{addresses: [{}]}}]}}",
                self.servers[0].ip(),
            )
        });
        node.write_file(
            "manifests/all.yaml",
            &Vec::from_iter(nodes.chain(services)).join("\n---\n"),
        );
    }

    /// Returns the part of a configuration with [`WEB`] and [`DNS`]. Each gets the further `fields`.
    pub(crate) fn describe_services(&self, mode: Mode, fields: &str) -> String {
        let mut text = "services:\n".to_owned();
        for (frontend, protocol) in [(WEB, "tcp"), (DNS, "udp")] {
            let backends = match mode {
                Mode::Dsr => Vec::from_iter(
                    self.nodes
                        .iter()
                        .map(|node| format!("{}:{PORT_ON_NODES}", node.ip())),
                ),
                _ => self
                    .servers
                    .map(|server| format!("{}:{}", server.ip(), frontend.port()))
                    .into(),
            };
            let setting = match mode {
                Mode::Nat => "mode: nat",
                Mode::NatFromVip => "snat_source: vip",
                Mode::Dsr => "mode: dsr",
                Mode::Direct => "mode: direct",
            };
            text += &format!(
                "  - {{frontend: '{frontend}/{protocol}', backends: {backends:?}, {setting}, {fields}}}\n"
            );
        }
        if mode == Mode::Direct {
            self.servers
                .iter()
                .for_each(|server| server.add_loopback_address(VIP));
        }
        text
    }

    pub(crate) fn start_agent(&self, node: Host) {
        let (flag, source) = match node.path("manifests").exists() {
            true => ("--manifests", "manifests"),
            false => ("--config", "config/naru.yaml"),
        };
        let mut options = vec![
            format!("{flag}={}", node.path(source).display()),
            format!("--gossip-key={}", node.path("key").display()),
            format!("--gossip-address={}", self.gossip_address(node)),
            // Scanning a larger table would only cost time.
            "--max-flows=1024".to_owned(),
        ];
        options.extend_from_slice(&self.options);
        node.start_agent(&options);
    }

    /// Starts all agents, and returns the owner of `ip` once all are members and that has stopped moving.
    pub(crate) fn start(&self, ip: Ipv4Addr) -> Host {
        self.nodes.iter().for_each(|node| self.start_agent(*node));
        naru_simulation::sleep_ms(4000);
        self.wait_for_owner(ip)
    }

    /// Returns the nodes that answer ARP for `ip`, on any side of the LAN.
    pub(crate) fn list_owners(&self, ip: Ipv4Addr) -> Vec<Host> {
        Vec::from_iter(
            self.nodes
                .iter()
                .copied()
                .filter(|node| node.answers_for(ip)),
        )
    }

    pub(crate) fn wait_for_owner(&self, ip: Ipv4Addr) -> Host {
        wait_until("the address has one owner", 5000, || {
            self.list_owners(ip).len() == 1
        });
        self.list_owners(ip)[0]
    }
}

/// The fields of a Node that take part in elections.
#[derive(Clone, Copy, Default)]
pub(crate) struct NodeFields {
    pub(crate) is_cordoned: bool,
    pub(crate) is_network_unavailable: bool,
}

/// Returns the part of a configuration with [`FLOATING_IP`].
pub(crate) fn describe_floating_address(preferred: Option<Host>) -> String {
    let priority = preferred.map(|node| format!(", priority: {{{}: 150}}", node.name()));
    format!(
        "floating_addresses: [{{addresses: [{FLOATING_IP}]{}}}]\n",
        priority.unwrap_or_default()
    )
}

/// Returns the warnings and troubles in the status of `node` that concern `ip`, or all addresses of a node.
pub(crate) fn list_complaints(node: Host, ip: Ipv4Addr) -> Vec<String> {
    let status = node.status().unwrap();
    let findings = status.list_findings().iter();
    let findings = findings.filter(|finding| finding.severity != Severity::Hint);
    let concerns_ip = |text: &String| {
        let mut words = text.split(|c: char| c != '.' && !c.is_ascii_digit());
        text.contains(FindingId::OwnerUnheard.name()) || words.any(|word| word == ip.to_string())
    };
    findings
        .map(|finding| format!("{finding:?}"))
        .filter(concerns_ip)
        .collect()
}

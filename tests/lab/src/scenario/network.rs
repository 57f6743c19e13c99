//! Builds the machines, links and routes of a scenario on top of a plain [`Lab`].

use std::{fs, net::Ipv4Addr, path::Path, time::Duration};

use ipnet::Ipv4Net;

use super::{
    Scenario, Value,
    plan::{
        Backend, GUEST_NETWORK, HEARTBEAT_NETWORK, LAN, REMOTE_NETWORK, ROUTER, SECOND_NETWORK,
        SERVER_NETWORK, VPN_NETWORK, host_in, node_name, pod_subnet,
    },
};
use crate::{
    error::{Error, Result},
    lab::{Lab, lan::emulate_physical_nic},
    netns::NetNs,
    process::Process,
    topology::{UPLINK, UPLINK_BRIDGE},
};

/// The last byte of the LAN address of the guest on a bridged uplink.
pub(super) const BRIDGED_GUEST_HOST: u8 = 40;
/// The routing table of [`Value::PolicyRouting`].
const LAN_TABLE: u8 = 100;
const TUN_TIMEOUT: Duration = Duration::from_secs(10);

/// A lab with the network of a scenario.
#[derive(Debug)]
pub(super) struct Network {
    /// The processes that carry the packets of the VPN. They stop before the lab is removed.
    tunnel_ends: Vec<Process>,
    pub(super) lab: Lab,
    pub(super) scenario: Scenario,
}

impl Network {
    pub(super) fn build(scenario: Scenario) -> Result<Self> {
        let mut network = Self {
            tunnel_ends: Vec::new(),
            lab: Lab::build(scenario.topology())?,
            scenario,
        };
        network.connect_router()?;
        (0..scenario.node_count()).try_for_each(|node| network.connect_node(node))?;
        network.connect_heartbeat_cable()?;
        let backends = scenario.backends();
        backends
            .iter()
            .try_for_each(|backend| network.add_backend(backend))?;
        scenario
            .clients()
            .try_for_each(|client| network.add_client(client))?;
        network.limit_retransmission_backoff()?;
        if scenario.has(Value::Ipv6) {
            let mut namespaces = network.lab.namespaces();
            namespaces.try_for_each(NetNs::wait_for_link_local_addresses)?;
        }
        Ok(network)
    }

    /// Returns the interface that has a node's LAN address.
    pub(super) fn lan_interface(&self) -> &'static str {
        match self.scenario.has(Value::BridgedUplink) {
            true => UPLINK_BRIDGE,
            false => UPLINK,
        }
    }

    /// Returns the switch ports of all cards of a node.
    pub(super) fn switch_ports(&self, node: u8) -> Result<Vec<String>> {
        let name = node_name(node);
        let further = [
            (Value::TwoNetworks, "eth1"),
            (Value::Dnat, "eth2"),
            (Value::SecondCard, "eth4"),
        ]
        .into_iter();
        let further = further.filter(|(value, _)| self.scenario.has(*value));
        let mut ports = vec![self.lab.switch_port_name(&name)?];
        ports.extend(further.map(|(_, card)| format!("{name}-{card}")));
        Ok(ports)
    }

    /// Makes all machines retransmit at least once a second, on kernels that can (Linux 6.15).
    /// Connections then resume sooner after a fault, and send more segments during it.
    fn limit_retransmission_backoff(&self) -> Result<()> {
        if !Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists() {
            return Ok(());
        }
        // TCP gives up after a number of retransmissions, which now pass much sooner.
        let sysctls = [
            ("ipv4/tcp_rto_max_ms", "1000"),
            ("ipv4/tcp_retries2", "100"),
        ];
        let mut namespaces = self.lab.namespaces();
        namespaces.try_for_each(|namespace| namespace.set_sysctls(&sysctls))
    }

    /// Makes the router the gateway of the LAN's machines, and creates the further switches.
    fn connect_router(&self) -> Result<()> {
        // A switch's ports have no IPv6 stacks that solicit routers.
        self.lab
            .netns("lan")
            .set_sysctls(&[("ipv6/conf/all/disable_ipv6", "1")])?;
        self.lab.netns(ROUTER).set_sysctls(&[
            ("ipv4/ip_forward", "1"),
            ("ipv6/conf/all/forwarding", "1"),
            ("ipv4/conf/all/rp_filter", "0"),
            ("ipv4/conf/default/rp_filter", "0"),
            ("ipv4/conf/eth0/rp_filter", "0"),
        ])?;
        for (value, card) in [(Value::TwoNetworks, "eth1"), (Value::Dnat, "eth2")] {
            if self.scenario.has(value) {
                let options = "type bridge forward_delay 0 mcast_snooping 0";
                self.ip("lan", &format!("link add switch-{card} up {options}\n"))?;
            }
        }
        if self.scenario.has(Value::TwoNetworks) {
            self.add_card(ROUTER, "eth1", host_in(SECOND_NETWORK, 1))?;
        }
        let others = self.lab.topology().clients.iter();
        let mut others = others.filter(|machine| machine.name != ROUTER);
        others.try_for_each(|machine| self.add_default_route(&machine.name, LAN, ""))
    }

    fn connect_node(&mut self, node: u8) -> Result<()> {
        let (name, scenario) = (node_name(node), self.scenario);
        self.route_pods(ROUTER, node, host_in(LAN, 101 + node))?;
        if scenario.has(Value::BridgedUplink) {
            self.lab.replace_bridged_veth_by_card(&name)?;
        }
        if scenario.has(Value::TwoNetworks) {
            self.add_card(&name, "eth1", host_in(SECOND_NETWORK, 101 + node))?;
            self.add_default_route(&name, SECOND_NETWORK, "")?;
        } else {
            self.add_default_route(&name, LAN, "")?;
        }
        if scenario.has(Value::Dnat) {
            // A single host is the servers' gateway. In a group, the gateway is a floating address.
            let host = if scenario.has(Value::File) { 1 } else { 101 };
            self.add_card(&name, "eth2", host_in(SERVER_NETWORK, host + node))?;
        }
        if scenario.has(Value::SecondCard) {
            self.add_second_card_on_lan(node)?;
        }
        if scenario.has(Value::PolicyRouting) {
            self.add_default_route(&name, LAN, &format!("table {LAN_TABLE}"))?;
            for lan in scenario.families().map_subnet(LAN) {
                let ip = if lan.addr().is_ipv6() { "ip -6" } else { "ip" };
                self.lab.netns(&name).run_shell(&format!(
                    "{ip} rule add pref 100 lookup main suppress_prefixlength 0
                     {ip} rule add pref 101 from {lan} lookup {LAN_TABLE}"
                ))?;
            }
        }
        if scenario.has(Value::Vpn) {
            self.add_vpn(node)?;
        }
        Ok(())
    }

    /// Connects `eth4` to the LAN, with a higher metric, as Wi-Fi beside a cable. It is a macvlan device,
    /// because a veth may lead to a pod. In mode `passthru` it would take flooded frames for its own,
    /// and the nodes would route them in a loop.
    fn add_second_card_on_lan(&self, node: u8) -> Result<()> {
        let name = node_name(node);
        let (namespace, wire) = (self.lab.netns(&name), format!("{name}-wire4"));
        let cable = format!(
            "link add {name}-eth4 up master br0 type veth peer name {wire}\nlink set {wire} up\n\
             link add eth4 link {wire} netns {} type macvlan mode private\n",
            namespace.name()
        );
        self.ip("lan", &cable)?;
        namespace.set_sysctls(&[("ipv4/conf/all/rp_filter", "2")])?;
        self.ip(&name, "link set eth4 up\n")?;
        self.add_address(&name, "eth4 metric 600", LAN, 121 + node)
    }

    fn connect_heartbeat_cable(&self) -> Result<()> {
        if !self.scenario.has(Value::HeartbeatCable) {
            return Ok(());
        }
        let peer = self.lab.netns(&node_name(1)).name();
        self.ip(
            &node_name(0),
            &format!("link add eth3 type veth peer name eth3 netns {peer}\n"),
        )?;
        (0..2).try_for_each(|node| {
            let address = host_in(HEARTBEAT_NETWORK, 1 + node);
            self.ip(
                &node_name(node),
                &format!("address add {address}/24 dev eth3\n"),
            )?;
            self.set_heartbeat_card(node, "up")
        })
    }

    /// Sets the state of a node's card for the heartbeat cable, if it has one.
    pub(super) fn set_heartbeat_card(&self, node: u8, state: &str) -> Result<()> {
        match self.scenario.has(Value::HeartbeatCable) {
            true => self.ip(&node_name(node), &format!("link set eth3 {state}\n")),
            false => Ok(()),
        }
    }

    fn add_backend(&mut self, backend: &Backend) -> Result<()> {
        let (machine, scenario) = (&*backend.machine, self.scenario);
        match backend.node {
            Some(_) if scenario.has(Value::HostNetwork) => Ok(()),
            Some(node) if scenario.has(Value::VmPod) => self.add_vm_pod(backend, node),
            Some(node) => self.add_pod(machine, node, backend.address),
            None if scenario.has(Value::Dnat) => {
                self.lab.add_namespace(machine)?;
                self.add_card(machine, "eth2", backend.address)?;
                self.add_default_route(machine, SERVER_NETWORK, "")
            }
            None if scenario.has(Value::Direct) => {
                self.lab.netns(machine).set_sysctls(&[
                    ("ipv4/conf/all/arp_ignore", "1"),
                    ("ipv4/conf/all/arp_announce", "2"),
                ])?;
                let vip = scenario.vip();
                let options = if vip.is_ipv6() { "preferred_lft 0" } else { "" };
                self.ip(machine, &format!("address add {vip} dev lo {options}\n"))
            }
            None => Ok(()),
        }
    }

    fn add_client(&mut self, client: Value) -> Result<()> {
        let machine = &*self.scenario.client_machine(client);
        let index = self.scenario.node_with_clients();
        let node = &*node_name(index);
        match client {
            Value::RoutedClient => {
                self.add_machine_on_veth(machine, ROUTER, "")?;
                self.add_address(ROUTER, &format!("to-{machine}"), REMOTE_NETWORK, 1)?;
                self.join_network(machine, REMOTE_NETWORK, 2)
            }
            Value::VpnClient => self.add_default_route(machine, VPN_NETWORK, ""),
            Value::BridgedGuest => {
                self.add_machine_on_veth(machine, node, &format!("master {UPLINK_BRIDGE}"))?;
                self.join_network(machine, LAN, BRIDGED_GUEST_HOST)
            }
            Value::NatGuest => {
                self.ip(node, "link add virbr0 up type bridge forward_delay 0\n")?;
                self.add_address(node, "virbr0", GUEST_NETWORK, 1)?;
                self.add_machine_on_veth(machine, node, "master virbr0")?;
                self.join_network(machine, GUEST_NETWORK, 2)
            }
            Value::PodClient => self.add_pod(machine, index, host_in(pod_subnet(index), 9)),
            _ => Ok(()),
        }
    }

    /// Adds a pod: with a route of its own as Calico does, or on the node's bridge as Flannel does.
    fn add_pod(&mut self, pod: &str, index: u8, address: Ipv4Addr) -> Result<()> {
        let (node, veth) = (&*node_name(index), format!("to-{pod}"));
        if !self.scenario.has(Value::RoutedPod) {
            self.add_machine_on_veth(pod, node, "master cni0")?;
            self.ip(
                node,
                &format!("link set {veth} type bridge_slave hairpin on\n"),
            )?;
            return self.join_network(pod, pod_subnet(index), address.octets()[3]);
        }
        self.add_machine_on_veth(pod, node, "")?;
        let families = self.scenario.families();
        let gateways = families.map_address(host_in(pod_subnet(index), 254));
        for (address, gateway) in families.map_address(address).into_iter().zip(gateways) {
            let nodad = if address.is_ipv6() { "nodad" } else { "" };
            let on_node = format!(
                "address add {gateway} dev {veth} {nodad}\nroute add {address} dev {veth}\n"
            );
            self.ip(node, &on_node)?;
            let in_pod = format!(
                "address add {address} dev eth0\nroute add {gateway} dev eth0\n\
                 route add default via {gateway}\n"
            );
            self.ip(pod, &in_pod)?;
        }
        Ok(())
    }

    /// Adds a guest with the pod's addresses behind a pod that mirrors frames, as Kata does.
    fn add_vm_pod(&mut self, backend: &Backend, node: u8) -> Result<()> {
        let (guest, pod) = (&*backend.machine, &*format!("{}-shim", backend.machine));
        self.add_machine_on_veth(pod, &node_name(node), "master cni0")?;
        self.add_machine_on_veth(guest, pod, "")?;
        let mirror = |from: &str, to: &str| {
            format!(
                "tc qdisc add dev {from} ingress\ntc filter add dev {from} parent ffff: \
                 protocol all u32 match u8 0 0 action mirred egress redirect dev {to}\n"
            )
        };
        let tap = &*format!("to-{guest}");
        let shim = self.lab.netns(pod);
        shim.run_shell(&(mirror("eth0", tap) + &mirror(tap, "eth0")))?;
        let mac = format_mac(shim.mac_address("eth0")?);
        self.ip(guest, &format!("link set eth0 address {mac}\n"))?;
        self.join_network(guest, pod_subnet(node), backend.address.octets()[3])
    }

    /// Creates `tun0` on a node, and on the VPN's client if it belongs to that node. socat carries
    /// the packets between them through Unix sockets.
    fn add_vpn(&mut self, node: u8) -> Result<()> {
        let (scenario, client) = (self.scenario, Value::VpnClient);
        let mut ends = vec![node_name(node)];
        if scenario.has(client) && scenario.client_node(client) == Some(node) {
            ends.push(scenario.client_machine(client));
            self.lab.add_namespace(&ends[1])?;
        }
        let socket = |machine: &str| self.lab.dir().join(format!("{machine}.tun"));
        for (machine, peer) in ends.iter().zip(ends.iter().rev()) {
            let (own, peer) = (socket(machine), socket(peer));
            let link = match own == peer {
                true => format!("UNIX-RECV:{}!!/dev/null", own.display()),
                false => format!("UNIX-SENDTO:{},bind={}", peer.display(), own.display()),
            };
            let (args, log) = (
                ["TUN,tun-name=tun0,iff-no-pi", &link],
                own.with_extension("tun.log"),
            );
            let process = self
                .lab
                .netns(machine)
                .spawn_process("socat", &args, &log)?;
            process.wait_ready(TUN_TIMEOUT, || {
                fs::metadata(&own)
                    .map(drop)
                    .map_err(Error::io(own.display()))
            })?;
            self.tunnel_ends.push(process);
        }
        // socat exits if a packet finds no socket, so the devices go up last.
        (1..).zip(&ends).try_for_each(|(host, machine)| {
            self.ip(machine, "link set tun0 up\n")?;
            self.add_address(machine, "tun0", VPN_NETWORK, host)
        })
    }

    /// Creates a machine whose `eth0` leads to the veth `to-MACHINE` of `host`.
    fn add_machine_on_veth(&mut self, machine: &str, host: &str, options: &str) -> Result<()> {
        let namespace = self.lab.add_namespace(machine)?.name().to_owned();
        let veth = format!("to-{machine} up {options} type veth peer name eth0 netns {namespace}");
        self.ip(host, &format!("link add {veth}\n"))?;
        self.ip(machine, "link set eth0 up\n")
    }

    /// Connects a further card of a machine to the switch for cards of that name.
    fn add_card(&self, machine: &str, card: &str, address: Ipv4Addr) -> Result<()> {
        let (namespace, port) = (self.lab.netns(machine), format!("{machine}-{card}"));
        let peer = format!("peer name {card} netns {}", namespace.name());
        let link = format!("link add {port} up master switch-{card} type veth {peer}\n");
        self.ip("lan", &link)?;
        self.ip(machine, &format!("link set {card} up\n"))?;
        emulate_physical_nic(namespace, card)?;
        emulate_physical_nic(self.lab.netns("lan"), &port)?;
        self.lab.attach_xdp_pass("lan", &port)?;
        let network = Ipv4Net::new_assert(address, 24).trunc();
        self.add_address(machine, card, network, address.octets()[3])
    }

    /// Gives a machine's `eth0` an address in `network`, whose first address is the gateway.
    fn join_network(&self, machine: &str, network: Ipv4Net, host: u8) -> Result<()> {
        self.add_address(machine, "eth0", network, host)?;
        self.add_default_route(machine, network, "")
    }

    fn add_address(&self, machine: &str, device: &str, network: Ipv4Net, host: u8) -> Result<()> {
        self.change_address("add", machine, device, network, host)
    }

    /// Runs `ip address VERB` for the address `host` of `network`, in each family.
    pub(super) fn change_address(
        &self,
        verb: &str,
        machine: &str,
        device: &str,
        network: Ipv4Net,
        host: u8,
    ) -> Result<()> {
        let families = self.scenario.families();
        let addresses = families.map_address(host_in(network, host)).into_iter();
        let commands = addresses.zip(families.map_subnet(network));
        let commands = commands.map(|(address, network)| {
            let nodad = if address.is_ipv6() { "nodad" } else { "" };
            let length = network.prefix_len();
            format!("address {verb} {address}/{length} dev {device} {nodad}\n")
        });
        self.ip(machine, &commands.collect::<String>())
    }

    /// Makes `machine` reach the pods of a node through `via`. The router does, so that plain servers
    /// can answer pods that are not masqueraded.
    pub(super) fn route_pods(&self, machine: &str, node: u8, via: Ipv4Addr) -> Result<()> {
        if !self.lab.topology().has_pod_network {
            return Ok(());
        }
        let families = self.scenario.families();
        let subnets = families.map_subnet(pod_subnet(node)).into_iter();
        let routes = subnets.zip(families.map_address(via));
        let routes = routes.map(|(subnet, via)| format!("route replace {subnet} via {via}\n"));
        self.ip(machine, &routes.collect::<String>())
    }

    /// Routes all of a machine's packets through the first address of `network`.
    fn add_default_route(&self, machine: &str, network: Ipv4Net, options: &str) -> Result<()> {
        let gateways = self.scenario.families().map_address(host_in(network, 1));
        let route = |gateway| format!("route replace default via {gateway} {options}\n");
        self.ip(machine, &gateways.iter().map(route).collect::<String>())
    }

    pub(super) fn ip(&self, machine: &str, commands: &str) -> Result<()> {
        self.lab.netns(machine).run_ip_batch(commands)
    }
}

pub(super) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

//! The firewalls and NAT rules of a scenario's nodes, and the filters of its switch.

use super::{
    Scenario, Value,
    network::{Network, format_mac},
    plan::{
        BACKEND_PORT, Backend, GOSSIP_PORT, GUEST_NETWORK, LAN, POD_NETWORK, REMOTE_NETWORK,
        ROUTER, SECOND_NETWORK, SERVER_NETWORK, VPN_NETWORK, host_in, node_name,
    },
    traffic::CLIENT_DSCP,
};
use crate::{error::Result, topology::UPLINK_BRIDGE};

impl Network {
    /// Installs the rules that the scenario has from its start.
    pub(super) fn install_rules(&self) -> Result<()> {
        let scenario = self.scenario;
        // The setting is on by default where the module is loaded, and missing elsewhere.
        let set_br_netfilter = |machine: &str, is_on: bool| {
            let (value, ignore_missing) = (u8::from(is_on), if is_on { "" } else { "-e" });
            self.lab.netns(machine).run_shell(&format!(
                "sysctl -qw {ignore_missing} net.bridge.bridge-nf-call-iptables={value} \
                 net.bridge.bridge-nf-call-ip6tables={value}"
            ))
        };
        set_br_netfilter("lan", false)?;
        for node in (0..scenario.node_count()).map(node_name) {
            set_br_netfilter(&node, scenario.has(Value::BrNetfilter))?;
            if scenario.has(Value::BridgedUplink) {
                let follow_sysctl = "type bridge nf_call_iptables 0 nf_call_ip6tables 0";
                self.ip(
                    &node,
                    &format!("link set {UPLINK_BRIDGE} {follow_sysctl}\n"),
                )?;
            }
            let chains = render_nat_chain(scenario) + &render_firewall_chains(scenario);
            self.replace_table(&node, "host", &chains)?;
        }
        if scenario.has(Value::RateLimit) {
            for backend in scenario.backends() {
                self.replace_table(
                    &backend.machine,
                    "limited",
                    &render_rate_limit(scenario, &backend),
                )?;
            }
        }
        if scenario.has(Value::RandomNat) {
            self.replace_table(ROUTER, "ports", &render_random_nat_chain(scenario))?;
        }
        if scenario.has(Value::MacFilter) {
            let rules = (0..scenario.node_count()).map(|node| self.render_mac_filter(node));
            let rules = rules.collect::<Result<String>>()?;
            self.lab.replace_switch_table("macs", &rules)?;
        }
        Ok(())
    }

    /// Makes the firewall in front of each backend drop the packets for which `condition` holds, or
    /// none.
    pub(super) fn set_backend_firewalls(&self, condition: Option<&str>) -> Result<()> {
        let chain = |hook: &str, condition: &str| {
            format!(
                "chain {hook} {{ type filter hook {hook} priority -1;
                    {condition} th dport {BACKEND_PORT} drop; }}\n"
            )
        };
        let chains = condition.map_or_else(String::new, |condition| {
            chain("input", condition) + &chain("forward", condition)
        });
        self.scenario
            .backends()
            .into_iter()
            .try_for_each(|backend| {
                let machine = backend.node.map_or(backend.machine, node_name);
                self.replace_table(&machine, "closed", &chains)
            })
    }

    /// Makes conntrack follow the connections on the machines of
    /// [`set_backend_firewalls`](Self::set_backend_firewalls), so that they do not count as new later.
    pub(super) fn track_backend_connections(&self) -> Result<()> {
        let chain = "chain input { type filter hook input priority 0; ct state new accept; }";
        self.scenario
            .backends()
            .into_iter()
            .try_for_each(|backend| {
                let machine = backend.node.map_or(backend.machine, node_name);
                self.replace_table(&machine, "tracked", chain)
            })
    }

    /// Returns a switch rule that drops the frames which a node sends from foreign MAC addresses.
    fn render_mac_filter(&self, node: u8) -> Result<String> {
        let (name, guest) = (node_name(node), Value::BridgedGuest);
        let mut macs = vec![self.lab.netns(&name).mac_address(self.lan_interface())?];
        if self.scenario.has(guest) {
            let machine = self.scenario.client_machine(guest);
            macs.push(self.lab.netns(&machine).mac_address("eth0")?);
        }
        let macs = macs.into_iter().map(format_mac).collect::<Vec<_>>();
        let (port, macs) = (self.lab.switch_port_name(&name)?, macs.join(", "));
        Ok(format!("iifname {port} ether saddr != {{ {macs} }} drop\n"))
    }

    /// Atomically replaces the chains of an `inet` table.
    fn replace_table(&self, machine: &str, table: &str, chains: &str) -> Result<()> {
        let table = format!("table inet {table}");
        let script = format!("{table} {{}}\ndelete {table}\n{table} {{\n{chains}\n}}\n");
        let namespace = self.lab.netns(machine);
        namespace.run_with_stdin("nft", &["-f", "-"], &script)?;
        Ok(())
    }
}

/// Returns nftables' keyword for the service's family.
fn family_keyword(scenario: Scenario) -> &'static str {
    if scenario.has(Value::Ipv6) {
        "ip6"
    } else {
        "ip"
    }
}

/// Gives the connections of the routed client random ports. It keeps its address, by which the judges and the
/// source ranges know it.
fn render_random_nat_chain(scenario: Scenario) -> String {
    let (ip, client) = (
        family_keyword(scenario),
        scenario.ip(host_in(REMOTE_NETWORK, 2)),
    );
    format!(
        "chain nat {{ type nat hook postrouting priority srcnat;
            {ip} saddr {client} snat {ip} to {client} fully-random; }}\n"
    )
}

/// Masquerades private networks, as pod networks, VPN servers and libvirt do.
fn render_nat_chain(scenario: Scenario) -> String {
    let has = |value| scenario.has(value);
    let private_networks = [
        (
            has(Value::Masquerade) || has(Value::Dnat) && has(Value::PodClient),
            POD_NETWORK,
        ),
        (has(Value::Masquerade), SERVER_NETWORK),
        (has(Value::VpnClient), VPN_NETWORK),
        (has(Value::NatGuest), GUEST_NETWORK),
    ];
    let ip = family_keyword(scenario);
    let rules: String = private_networks
        .into_iter()
        .filter(|(is_masqueraded, _)| *is_masqueraded)
        .map(|(_, network)| scenario.net(network))
        .map(|network| format!("{ip} saddr {network} {ip} daddr != {network} masquerade\n"))
        .collect();
    match rules.is_empty() {
        true => rules,
        false => format!("chain nat {{ type nat hook postrouting priority srcnat;\n{rules}}}\n"),
    }
}

/// Refuses a source for 30 s once it exceeds a limit, as `ufw limit` does. The clients' own connections
/// are not counted, so that the room which they leave does not depend on their number.
fn render_rate_limit(scenario: Scenario, backend: &Backend) -> String {
    let (ip, address) = (
        family_keyword(scenario),
        scenario.backend_address(backend).ip(),
    );
    let syn =
        format!("{ip} daddr {address} tcp dport {BACKEND_PORT} tcp flags & (syn | ack) == syn");
    format!(
        "set rates {{ typeof {ip} saddr; flags dynamic; }}
        set refused {{ typeof {ip} saddr; flags dynamic; timeout 30s; }}
        chain input {{ type filter hook input priority 0;
            {syn} {ip} dscp != {CLIENT_DSCP} add @rates {{ {ip} saddr limit rate over 2/minute burst 4 packets }} \
                update @refused {{ {ip} saddr }}
            {syn} {ip} saddr @refused reject
        }}"
    )
}

/// Returns a firewall like ufw's, with the openings that the docs and the node's other jobs need. It bans
/// the router as a client, in a chain that also counts for Kubernetes objects.
fn render_firewall_chains(scenario: Scenario) -> String {
    if !scenario.has(Value::Firewall) {
        return String::new();
    }
    let ip = family_keyword(scenario);
    let [pods, servers, vpn, guests] = [POD_NETWORK, SERVER_NETWORK, VPN_NETWORK, GUEST_NETWORK]
        .map(|network| scenario.net(network));
    let clients = [
        LAN,
        SECOND_NETWORK,
        REMOTE_NETWORK,
        POD_NETWORK,
        VPN_NETWORK,
        GUEST_NETWORK,
    ];
    let clients = clients
        .map(|network| scenario.net(network).to_string())
        .join(", ");
    let (vip, port) = (scenario.vip(), scenario.frontend().port());
    let router = scenario.ip(host_in(LAN, 1));
    let common = "ct state established,related accept
        meta l4proto { icmp, ipv6-icmp } accept
        ct state invalid drop";
    format!(
        "chain bans {{ type filter hook prerouting priority raw;
            {ip} saddr {router} meta l4proto {{ tcp, udp }} th dport {port} drop
        }}
        chain input {{ type filter hook input priority 0; policy drop;
            iifname lo accept
            {common}
            udp dport {GOSSIP_PORT} accept
            meta l4proto {{ tcp, udp }} th dport 80 accept
            {ip} daddr {vip} meta l4proto {{ tcp, udp }} th dport {BACKEND_PORT} accept
            {ip} saddr {{ {clients} }} meta l4proto {{ tcp, udp }} th dport {BACKEND_PORT} accept
        }}
        chain forward {{ type filter hook forward priority 0; policy drop;
            {common}
            {ip} daddr {{ {pods}, {servers} }} accept
            {ip} saddr {{ {pods}, {servers}, {vpn}, {guests} }} accept
            iifname {UPLINK_BRIDGE} oifname {UPLINK_BRIDGE} accept
        }}\n"
    )
}

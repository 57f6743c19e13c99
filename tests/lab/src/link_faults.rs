//! Injects network faults: unplugged cables, dropped traffic and network partitions.
//!
//! All faults are applied in the switch's namespace. The configuration of the affected machine does
//! not change.

use std::fmt::Write;

use crate::error::{Error, Result};
use crate::host_command::run_with_stdin;
use crate::lab::Lab;

/// Name of the nftables table that implements a network partition. Each blocked port has a separate
/// table.
const PARTITION_TABLE: &str = "split";

/// The packets that the switch drops, and how many of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PacketLoss {
    /// The machines whose packets to `receivers` are affected.
    pub senders: Vec<String>,
    /// The machines that miss packets from `senders`.
    pub receivers: Vec<String>,
    /// If true, packets from `receivers` to `senders` are affected too.
    pub both_ways: bool,
    /// The probability that an affected packet is dropped, in percent.
    pub percent: u8,
    /// If set, only UDP datagrams from or to this port are affected. Otherwise all frames are.
    pub udp_port: Option<u16>,
}

impl Lab {
    /// Simulates unplugging a machine's cable: sets its switch port down, so both ends lose
    /// carrier.
    pub fn unplug_cable(&self, machine: &str) -> Result<()> {
        self.set_switch_port_state(machine, "down")
    }

    /// Simulates plugging a machine's cable back in: sets its switch port up.
    pub fn replug_cable(&self, machine: &str) -> Result<()> {
        self.set_switch_port_state(machine, "up")
    }

    /// Returns whether a machine's switch port has carrier.
    pub fn has_carrier(&self, machine: &str) -> Result<bool> {
        let show = format!("ip -o link show dev {}", self.switch_port_name(machine)?);
        let output = self.netns("lan").run_shell(&show)?;
        Ok(!output.contains("NO-CARRIER") && output.contains("LOWER_UP"))
    }

    /// Drops all traffic to and from a machine at the switch while the link stays up. Simulates a
    /// hung machine or switch.
    pub fn block_traffic(&self, machine: &str) -> Result<()> {
        let port = self.switch_port_name(machine)?;
        if self.is_routed() {
            let chain = |name: &str, hook: &str, interface: &str| {
                format!(
                    "chain {name} {{ type filter hook {hook} priority 0; {interface} \"{port}\" drop; }}\n"
                )
            };
            let chains =
                chain("from", "prerouting", "iifname") + &chain("to", "postrouting", "oifname");
            let script = format!("table inet {port} {{\n{chains}}}\n");
            return self
                .netns("lan")
                .run_with_stdin("nft", &["-f", "-"], &script)
                .map(drop);
        }
        let rules = format!("iifname \"{port}\" drop\noifname \"{port}\" drop\n");
        self.replace_switch_table(&port, &rules)
    }

    /// Removes the drop rules that [`block_traffic`](Self::block_traffic) installed.
    pub fn unblock_traffic(&self, machine: &str) -> Result<()> {
        let port = self.switch_port_name(machine)?;
        if self.is_routed() {
            let remove = format!("nft delete table inet {port}");
            return self.netns("lan").run_shell(&remove).map(drop);
        }
        self.replace_switch_table(&port, "")
    }

    /// Partitions the LAN: drops traffic between machines of different groups while all links stay
    /// up. A machine that is in no group still reaches every machine. Replaces any earlier
    /// partition.
    pub fn partition_network(&self, groups: &[&[&str]]) -> Result<()> {
        let ports = |group: &&[&str]| -> Result<Vec<String>> {
            let quoted = |machine: &&str| Ok(format!("\"{}\"", self.switch_port_name(machine)?));
            group.iter().map(quoted).collect()
        };
        let groups = groups.iter().map(ports).collect::<Result<Vec<_>>>()?;
        let mut rules = String::new();
        for (index, from) in groups.iter().enumerate() {
            let others = groups
                .iter()
                .enumerate()
                .filter(|(other_index, _)| *other_index != index);
            for (_, to) in others.filter(|(_, to)| !to.is_empty() && !from.is_empty()) {
                let (from, to) = (from.join(", "), to.join(", "));
                let _ = writeln!(rules, "iifname {{ {from} }} oifname {{ {to} }} drop");
            }
        }
        self.replace_switch_table(PARTITION_TABLE, &rules)
    }

    /// Removes the partition that [`partition_network`](Self::partition_network) created.
    pub fn heal_partition(&self) -> Result<()> {
        self.replace_switch_table(PARTITION_TABLE, "")
    }

    /// Makes the switch drop packets while all links stay up. Losses with different `id`s add up.
    pub fn start_packet_loss(&self, id: usize, loss: &PacketLoss) -> Result<()> {
        let ports = |machines: &[String]| -> Result<String> {
            let quoted = |machine: &String| Ok(format!("\"{}\"", self.switch_port_name(machine)?));
            Ok(machines
                .iter()
                .map(quoted)
                .collect::<Result<Vec<_>>>()?
                .join(", "))
        };
        let (senders, receivers) = (ports(&loss.senders)?, ports(&loss.receivers)?);
        let mut directions = vec![(&senders, &receivers)];
        directions.extend(loss.both_ways.then_some((&receivers, &senders)));
        // The matches are disjoint, so that no packet is drawn for twice.
        let matches = match loss.udp_port {
            Some(port) => vec![
                format!("udp dport {port}"),
                format!("udp sport {port} udp dport != {port}"),
            ],
            None => vec![String::new()],
        };
        let draw = match loss.percent {
            100.. => String::new(),
            percent => format!("numgen random mod 100 < {percent}"),
        };
        let mut rules = String::new();
        for (from, to) in directions {
            for packets in &matches {
                let _ = writeln!(
                    rules,
                    "iifname {{ {from} }} oifname {{ {to} }} {packets} {draw} drop"
                );
            }
        }
        self.replace_switch_table(&format!("loss{id}"), &rules)
    }

    /// Ends the loss that [`start_packet_loss`](Self::start_packet_loss) started with this `id`.
    pub fn end_packet_loss(&self, id: usize) -> Result<()> {
        self.replace_switch_table(&format!("loss{id}"), "")
    }

    /// Atomically replaces an nftables table on the switch. Deletes the table if `rules` is empty.
    pub fn replace_switch_table(&self, table: &str, rules: &str) -> Result<()> {
        let mut script = format!("table bridge {table} {{}}\ndelete table bridge {table}\n");
        if !rules.is_empty() {
            let _ = write!(
                script,
                "table bridge {table} {{\nchain forward {{\n\
                 type filter hook forward priority 0;\n{rules}}}\n}}\n"
            );
        }
        let mut nft = self.netns("lan").command("nft");
        run_with_stdin(nft.args(["-f", "-"]), &script).map(drop)
    }

    fn set_switch_port_state(&self, machine: &str, state: &str) -> Result<()> {
        let port = self.switch_port_name(machine)?;
        self.netns("lan")
            .run_ip_batch(&format!("link set {port} {state}\n"))?;
        match self.is_routed() && state == "up" {
            true => self.configure_router_port(machine),
            false => Ok(()),
        }
    }

    /// Returns the name of the switch-side veth of a machine's uplink.
    pub fn switch_port_name(&self, machine: &str) -> Result<String> {
        let mut machines = self.topology().machines();
        let index = machines.position(|(name, _)| name == machine);
        let missing = || Error::new(machine, "is not connected to the switch");
        index
            .map(|index| format!("port{index}"))
            .ok_or_else(missing)
    }
}

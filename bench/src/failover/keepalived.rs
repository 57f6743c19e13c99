//! A LAN whose nodes share a VIP by VRRP version 3, with keepalived.

use std::{fs, net::SocketAddrV4};

use anyhow::Context;
use naru_lab::{Lab, Process, Topology, UPLINK};

/// A lab in which every node runs keepalived, and a server that answers at the VIP.
pub(super) struct KeepalivedGroup {
    // Fields drop in declaration order, so the processes stop before the lab is removed.
    _processes: Vec<Process>,
    pub(super) lab: Lab,
}

impl KeepalivedGroup {
    /// Starts the group. `advert_interval` is in seconds, in the syntax of `advert_int`.
    pub(super) fn start(
        node_count: u8,
        frontend: SocketAddrV4,
        advert_interval: &str,
    ) -> anyhow::Result<Self> {
        let lab = Lab::build(Topology::with_node_count(node_count))?;
        let (vip, prefix_len) = (frontend.ip(), lab.topology().lan_subnet.prefix_len());
        let mut processes = Vec::new();
        for (index, node) in lab.topology().nodes.iter().enumerate() {
            let namespace = lab.netns(&node.name);
            let path = |suffix: &str| lab.dir().join(format!("{}.{suffix}", node.name));
            // A high priority shortens a backup's skew time (RFC 5798 section 6.1), which favours
            // keepalived.
            let priority = 250 - 4 * index;
            let config = format!(
                "global_defs {{
                    vrrp_version 3
                }}
                vrrp_instance lab {{
                    state BACKUP
                    interface {UPLINK}
                    virtual_router_id 11
                    priority {priority}
                    advert_int {advert_interval}
                    virtual_ipaddress {{
                        {vip}/{prefix_len}
                    }}
                }}\n"
            );
            fs::write(path("conf"), config).context("writing keepalived's configuration")?;
            let args = [
                "--dont-fork".to_owned(),
                "--vrrp".to_owned(),
                "--log-console".to_owned(),
                "--no-syslog".to_owned(),
                format!("--use-file={}", path("conf").display()),
                format!("--pid={}", path("pid").display()),
                format!("--vrrp_pid={}", path("vrrp.pid").display()),
            ];
            processes.push(namespace.spawn_process("keepalived", &args, &path("vrrp.log"))?);

            // The server binds the VIP while another node has it.
            namespace.set_sysctls(&[("ipv4/ip_nonlocal_bind", "1")])?;
            let server = lab.lab_binary().to_string_lossy();
            let args = [
                "pod",
                "--name",
                &node.name,
                "--listen",
                &frontend.to_string(),
            ];
            processes.push(namespace.spawn_process(&server, &args, &path("server.log"))?);
        }
        Ok(Self {
            _processes: processes,
            lab,
        })
    }
}

//! keepalived and HAProxy on the hosts. Every change and restart of HAProxy is a reload, which keeps its connections.

use std::{fs, thread::sleep, time::Duration};

use naru_lab::{Lab, Process, UPLINK, retry_until_ok};

use super::site::{Balancer, ServerAddresses};
use crate::operator::{Intent, MemberIntent, Step, VIP, files::host_name};

const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the operator waits after a reboot, so that VRRP has started before the next host goes.
const BOOT_TIME: Duration = Duration::from_secs(4);

/// A process of keepalived. Dropping it hands the address over.
pub struct Keepalived(Process);

impl Keepalived {
    /// Starts keepalived with its default timers for 192.168.56.11 on the host with this index.
    pub fn start(lab: &Lab, host: usize) -> Self {
        let priority = rank_host(host);
        let config = format!(
            "vrrp_instance lab {{
                state BACKUP
                interface {UPLINK}
                virtual_router_id 11
                priority {priority}
                virtual_ipaddress {{
                    {VIP}/24
                }}
            }}\n"
        );
        Self::start_with_config(lab, host, &config)
    }

    /// Starts keepalived with this file on the host with this index.
    pub fn start_with_config(lab: &Lab, host: usize, config: &str) -> Self {
        let name = host_name(host);
        let path = |suffix: &str| lab.dir().join(format!("{name}.keepalived.{suffix}"));
        fs::write(path("conf"), config).unwrap();
        let files = [("use-file", "conf"), ("pid", "pid"), ("vrrp_pid", "vrrp")];
        let mut args = Vec::from(
            files.map(|(option, suffix)| format!("--{option}={}", path(suffix).display())),
        );
        args.extend(["--dont-fork", "--vrrp", "--log-console", "--no-syslog"].map(String::from));
        Self(
            lab.netns(&name)
                .spawn_process("keepalived", &args, &path("log"))
                .unwrap(),
        )
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        if let Err(error) = self
            .0
            .terminate()
            .and_then(|()| self.0.wait_for_exit(EXIT_TIMEOUT))
        {
            println!("{error}");
        }
    }
}

/// The present process of HAProxy, and the earlier ones that finish their connections.
#[derive(Default)]
pub struct Haproxy {
    processes: Vec<Process>,
    listen_section: String,
}

impl Haproxy {
    /// Starts or reloads HAProxy on the host with this index, unless it has these lines already.
    pub fn load_section(&mut self, lab: &Lab, host: usize, listen_section: &str) {
        if self.listen_section == listen_section {
            return;
        }
        listen_section.clone_into(&mut self.listen_section);
        let (name, file) = (
            host_name(host),
            lab.dir().join(format!("haproxy-{host}.cfg")),
        );
        let config = format!(
            "global
                maxconn 1000
                nbthread 1
            defaults
                mode tcp
                option redispatch 1
                timeout connect 1s
                timeout client 1h
                timeout server 1h
            listen web
                {listen_section}\n"
        );
        fs::write(&file, config).unwrap();
        let mut args = Vec::from(["-db", "-f", file.to_str().unwrap(), "-sf"].map(String::from));
        args.extend(
            self.processes
                .iter()
                .filter_map(Process::pid)
                .map(|pid| pid.to_string()),
        );
        self.processes.push(
            lab.netns(&name)
                .spawn_process("haproxy", &args, &file.with_extension("log"))
                .unwrap(),
        );
    }

    /// Waits until the present process listens, and the earlier ones no longer do.
    pub fn wait_until_loaded(&self, lab: &Lab, host: usize) {
        let present = self.processes.last().unwrap();
        retry_until_ok(LOAD_TIMEOUT, || {
            let pid = present.pid().ok_or_else(|| present.read_log())?;
            let sockets = lab.netns(&host_name(host)).run("ss", &["-Hltnp"]).unwrap();
            let mut own = sockets
                .lines()
                .filter(|line| line.contains("haproxy"))
                .peekable();
            match own.peek().is_some() && own.all(|line| line.contains(&format!("pid={pid},"))) {
                true => Ok(()),
                false => Err(sockets.clone()),
            }
        })
        .unwrap();
    }
}

#[derive(Default)]
pub(super) struct Peers(Vec<Host>);

#[derive(Default)]
struct Host {
    keepalived: Option<Keepalived>,
    haproxy: Haproxy,
}

impl Balancer for Peers {
    fn carry_out(
        &mut self,
        lab: &Lab,
        step: Option<&Step>,
        intent: &Intent,
        servers: &ServerAddresses,
    ) {
        self.0.resize_with(intent.members.len(), Host::default);
        for (index, (host, member)) in self.0.iter_mut().zip(&intent.members).enumerate() {
            let reboots = matches!(step, Some(Step::Reboot(hosts)) if hosts.contains(&index));
            if reboots {
                *host = Host::default();
            } else if matches!(step, Some(Step::Restart(hosts)) if hosts.contains(&index)) {
                host.haproxy.listen_section.clear();
            }
            // HAProxy always gets the last valid file, although it would not start after a typo.
            host.haproxy
                .load_section(lab, index, &render_section(member, servers));
            match member.is_in_maintenance {
                true => host.keepalived = None,
                false => {
                    _ = host
                        .keepalived
                        .get_or_insert_with(|| Keepalived::start(lab, index));
                }
            }
            if reboots {
                sleep(BOOT_TIME);
            }
        }
    }
}

/// Returns the priority of a host. A high one shortens VRRP's skew time (RFC 5798, section 6.1).
pub(super) const fn rank_host(host: usize) -> usize {
    250 - 20 * host
}

fn render_section(member: &MemberIntent, servers: &ServerAddresses) -> String {
    let config = &member.config;
    // HAProxy has no Maglev, so that edit selects another algorithm in both LANs.
    let algorithm = if config.uses_maglev {
        "leastconn"
    } else {
        "roundrobin"
    };
    let mut lines = vec![
        format!("balance {algorithm}"),
        "option httpchk GET /".to_owned(),
    ];
    lines.extend(
        config
            .list_ports()
            .iter()
            .map(|port| format!("bind :{port}")),
    );
    lines.extend(config.weight_by_server.iter().map(|(server, &weight)| {
        let weight = if member.drained_servers.contains(server) {
            0
        } else {
            weight
        };
        format!(
            "server s{server} {} weight {weight} check inter 1s fall 2 rise 2",
            servers[*server]
        )
    }));
    lines.join("\n")
}

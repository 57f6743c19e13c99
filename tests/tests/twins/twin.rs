//! One twin: a lab with two hosts, the machines around them, and either kind of balancer.

use std::{fs, net::SocketAddrV4, thread, time::Duration};

use naru_lab::{Cgroup, ClientSpec, IpFamilies, Lab, NetNs, Process, Topology, retry_until_ok};

use crate::{
    firewall, network,
    plan::{
        HOSTS, INTERNET_ADDRESS, LOCALHOST_PORT, Machine, SERVER_PORTS, SSH_PORT, VIP_PORT,
        repeat_for_ipv6, virtual_ip,
    },
    probes::{Observation, Probe, in_both_families, list_ssh_sessions},
    sequence::{OutageCause, State, Step},
    worker::{Request, Task, Transport, Worker},
};

pub(crate) const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The programs that balance on the two hosts.
pub(crate) trait Balancer: Send {
    /// Does the balancer's part of `step`, which has led to `state`.
    fn follow_step(&mut self, site: &mut Site, step: &Step, state: &State);
}

pub(crate) struct Twin<B> {
    // The balancer goes first, so that it is dropped before its machines.
    pub(crate) balancer: B,
    pub(crate) site: Site,
}

/// The parts that both twins have.
pub(crate) struct Site {
    /// The workers in the cgroups of the two hosts, and then that of all other machines.
    pub(crate) workers: [Worker; 3],
    tunnel_ends: Vec<Process>,
    pub(crate) cgroups: [Cgroup; 2],
    pub(crate) lab: Lab,
}

impl<B: Balancer> Twin<B> {
    pub(crate) fn build(balancer: B) -> Self {
        Self {
            balancer,
            site: Site::build(),
        }
    }

    pub(crate) fn carry_out(&mut self, step: &Step, before: &State, after: &State) {
        let site = &mut self.site;
        let vip_sessions = |transport| {
            in_both_families(
                Machine::Client,
                SocketAddrV4::new(virtual_ip(0), VIP_PORT),
                transport,
            )
        };
        let mut sessions = list_ssh_sessions(Transport::NewSession);
        if matches!(step, Step::Outage(..)) {
            sessions.extend(vip_sessions(Transport::NewSession));
        }
        site.observe(&sessions);
        site.administer(step, before, after);
        if *step == Step::ExpireNeighbours {
            // These connections break with keepalived. Only their effect on the next clients counts.
            site.observe(&vip_sessions(Transport::Session));
        }
        self.balancer.follow_step(site, step, after);
    }
}

impl Site {
    fn build() -> Self {
        let mut topology =
            Topology::with_node_count(HOSTS.len() as u8).with_ip_families(IpFamilies::DualStack);
        topology.clients = Machine::ON_LAN
            .map(|machine| ClientSpec {
                name: machine.name(),
                address: machine.address(),
            })
            .into();
        let mut lab = Lab::build(topology).unwrap();
        let machines_off_lan = HOSTS
            .into_iter()
            .flat_map(Machine::list_behind)
            .chain([Machine::Far]);
        for machine in machines_off_lan.clone() {
            lab.add_namespace(&machine.name()).unwrap();
        }
        let cgroups = HOSTS.map(|host| lab.create_cgroup(&Machine::Host(host).name()).unwrap());
        let workers = [0, 1, 2].map(|index| Worker::spawn(lab.netns("lan"), cgroups.get(index)));
        let mut site = Self {
            workers,
            tunnel_ends: Vec::new(),
            cgroups,
            lab,
        };
        site.configure_lan();
        let on_hosts = HOSTS
            .into_iter()
            .flat_map(|host| [SSH_PORT, LOCALHOST_PORT].map(|port| (Machine::Host(host), port)));
        let servers = on_hosts
            .chain(SERVER_PORTS.map(|port| (Machine::Server, port)))
            .chain(machines_off_lan.map(|machine| (machine, SERVER_PORTS[0])));
        for (machine, port) in servers {
            let namespace = site.netns(machine).path();
            site.workers[select_worker(machine)].run_task(&Task::Serve {
                namespace,
                machine,
                port,
            });
        }
        site
    }

    fn configure_lan(&self) {
        let side_routes = HOSTS.into_iter().flat_map(|host| {
            let gateway = Machine::Host(host).address();
            [Machine::VpnPeer(host), Machine::Neighbour(host)]
                .map(|machine| format!("ip route add {} via {gateway}\n", machine.network()))
        });
        let side_routes = repeat_for_ipv6(&String::from_iter(side_routes));
        let default_route = repeat_for_ipv6(&format!(
            "ip route add default via {}",
            Machine::Router.address()
        ));
        let far_link = format!(
            "ip link add eth1 up type veth peer name eth0 netns {0}; ip -n {0} link set eth0 up\n{1}{2}
             sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1\n",
            self.netns(Machine::Far).name(),
            network::render_link_addresses(&self.lab, Machine::Far, "eth1"),
            repeat_for_ipv6(&format!("ip route add {} via {}", INTERNET_ADDRESS, Machine::Far.address())),
        );
        for machine in Machine::ON_LAN.into_iter().chain(HOSTS.map(Machine::Host)) {
            self.netns(machine)
                .set_sysctls(&[
                    // Addresses are usable at once, and a machine that returns is soon asked again.
                    ("ipv6/conf/default/accept_dad", "0"),
                    ("ipv6/conf/eth0/accept_dad", "0"),
                    ("ipv4/neigh/eth0/retrans_time_ms", "200"),
                    ("ipv6/neigh/eth0/retrans_time_ms", "200"),
                    // A REJECT rule answers every probe. No machine sends the ICMPv6 type 200.
                    ("ipv4/icmp_ratemask", "0"),
                    ("ipv6/icmp/ratemask", "200"),
                    // Only Docker's bridge shows its frames to netfilter.
                    ("bridge/bridge-nf-call-iptables", "0"),
                    ("bridge/bridge-nf-call-ip6tables", "0"),
                ])
                .unwrap();
            let script = match machine {
                Machine::Host(host) => network::render_uplink(host, &State::default()),
                Machine::Router => format!("{far_link}{side_routes}"),
                _ => format!("{default_route}{side_routes}"),
            };
            self.netns(machine).run_shell(&script).unwrap();
        }
        for machine in Machine::ON_LAN.into_iter().chain(HOSTS.map(Machine::Host)) {
            self.netns(machine).wait_for_link_local_addresses().unwrap();
        }
    }

    pub(crate) fn netns(&self, machine: Machine) -> &NetNs {
        self.lab.netns(&machine.name())
    }

    /// Returns the time for which each host's processes have waited for a CPU, if the kernel counts that.
    pub(crate) fn read_cpu_waits(&self) -> [Duration; 2] {
        self.cgroups.each_ref().map(|cgroup| {
            let pressure =
                fs::read_to_string(cgroup.path().join("cpu.pressure")).unwrap_or_default();
            let micros = pressure
                .split_whitespace()
                .find_map(|word| word.strip_prefix("total=")?.parse().ok());
            Duration::from_micros(micros.unwrap_or(0))
        })
    }

    /// Sends all requests at once, and returns their fates.
    pub(crate) fn observe(&mut self, probes: &[Probe]) -> Observation {
        let list_own = |worker| {
            probes
                .iter()
                .filter(move |probe| select_worker(probe.client) == worker)
        };
        for worker in 0..self.workers.len() {
            let requests = list_own(worker).map(|probe| Request {
                namespace: self.netns(probe.client).path(),
                destination: probe.family.map_socket_address(probe.destination),
                transport: probe.transport,
            });
            let task = Task::Ask(requests.collect());
            self.workers[worker].send_task(&task);
        }
        let workers = self.workers.iter_mut().enumerate();
        let answers =
            workers.flat_map(|(index, worker)| list_own(index).zip(worker.receive_answers()));
        answers
            .map(|(probe, answer)| (*probe, probe.judge_answer(answer)))
            .collect()
    }

    /// Does the administrator's part of `step`.
    fn administer(&mut self, step: &Step, before: &State, after: &State) {
        if before.vpn.is_none() && after.vpn.is_some() {
            self.tunnel_ends = HOSTS
                .into_iter()
                .flat_map(|host| self.start_tunnel(host))
                .collect();
        }
        thread::scope(|scope| {
            for host in HOSTS {
                let lab = &self.lab;
                scope.spawn(move || administer_host(lab, host, step, before, after));
            }
        });
        if after.vpn.is_none() {
            self.tunnel_ends.clear();
        }
        match (step, before.outage) {
            (Step::Outage(host, OutageCause::PulledCable), _) => {
                self.lab.unplug_cable(&Machine::Host(*host).name()).unwrap();
            }
            (Step::Recover, Some((host, OutageCause::PulledCable))) => {
                self.lab.replug_cable(&Machine::Host(host).name()).unwrap();
            }
            _ => {}
        }
        if matches!(
            step,
            Step::Bridge
                | Step::Container
                | Step::SecondUplink
                | Step::InterruptLink(_)
                | Step::Recover
        ) {
            self.wait_for_links(after);
        }
    }

    /// Creates `wg0` on a host and `eth0` on its VPN peer. socat carries their packets through Unix sockets.
    fn start_tunnel(&self, host: usize) -> [Process; 2] {
        let (near, far) = (Machine::Host(host), Machine::VpnPeer(host));
        let socket = |machine: Machine| self.lab.dir().join(format!("{}.tun", machine.name()));
        [(near, "wg0", far), (far, "eth0", near)].map(|(machine, device, peer)| {
            let (own, peer) = (socket(machine), socket(peer));
            _ = fs::remove_file(&own);
            let args = [
                format!("TUN,tun-name={device},iff-no-pi"),
                format!("UNIX-SENDTO:{},bind={}", peer.display(), own.display()),
            ];
            let process = self
                .netns(machine)
                .spawn_process("socat", &args, &own.with_extension("tun.log"))
                .unwrap();
            retry_until_ok(SETUP_TIMEOUT, || fs::metadata(&own)).unwrap();
            process
        })
    }

    /// Waits until the hosts' links can send. The kernel reports some changes of carrier only once a second, and
    /// only then gives a link its link-local address.
    fn wait_for_links(&self, state: &State) {
        for host in HOSTS
            .into_iter()
            .filter(|host| state.outage != Some((*host, OutageCause::PulledCable)))
        {
            let devices = [
                Some(state.uplink()),
                state.has_second_uplink.then_some("eth1"),
                state.has_container.then_some("docker0"),
            ];
            let checks = devices.into_iter().flatten().map(|device| {
                format!("ip link show {device} | grep -q 'state UP'; ip -6 address show dev {device} scope link -tentative | grep -q inet6\n")
            });
            let checks = String::from_iter(checks);
            retry_until_ok(SETUP_TIMEOUT, || {
                self.netns(Machine::Host(host)).run_shell(&checks)
            })
            .unwrap();
        }
    }
}

fn administer_host(lab: &Lab, host: usize, step: &Step, before: &State, after: &State) {
    let script = firewall::render_step(step, before, after)
        .or_else(|| network::render_step(lab, host, step, before, after));
    if let Some(script) = script {
        let name = Machine::Host(host).name();
        let dir = lab.dir().join(format!("{name}-files"));
        let script = format!(
            "export HOST_DIR={0} XTABLES_LOCKFILE={0}.lock\n{1}{script}",
            dir.display(),
            include_str!("ufw.sh")
        );
        if let Err(error) = lab.netns(&name).run_shell(&script) {
            panic!("{step:?}: {error}");
        }
    }
}

fn select_worker(machine: Machine) -> usize {
    machine.find_cgroup_host().unwrap_or(HOSTS.len())
}

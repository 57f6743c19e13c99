//! The VM testbed: three nodes and a client, provisioned with the Vagrant scripts. Also sends
//! requests from the client and evaluates them.

use std::{
    collections::BTreeMap,
    fs,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use naru_lab::{
    Topology,
    testbed::{Machine, MachineRole, Testbed},
};
use tempfile::TempDir;

use crate::{guest::Guest, hub};

/// The script that sends requests from the client VM. Only this test uses it, so it is not in
/// Vagrant's shared folder.
const PROBE_SCRIPT: &str = include_str!("probe.py");
/// The timeout of one request, in seconds. It allows for a VM that is not scheduled for a while.
const REQUEST_TIMEOUT_SECS: u32 = 5;
/// The agents' heartbeat, scaled to the emulation. An emulated CPU is about 20 times slower than a real one, so
/// a busy guest misses three default heartbeats, and its peers would rightly take its VIP.
pub(crate) const HEARTBEAT_INTERVAL: &str = "1s";
/// The number of VIP moves that a restart of the owner's agent may cause: to another node and back.
const MAX_VIP_MOVES: usize = 2;
/// The file in the client VM that logs the results of background requests.
const PROBE_LOG: &str = "/tmp/probe.log";

/// The running VMs of the testbed: three nodes and a client.
pub(crate) struct VmTestbed {
    pub(crate) layout: Testbed,
    pub(crate) nodes: Vec<Guest>,
    pub(crate) client: Guest,
    /// The temporary directory with the Unix sockets of the hub and the command channels.
    socket_dir: TempDir,
}

/// The result of one HTTP request from the client VM to the VIP.
#[derive(Clone, Debug)]
pub(crate) struct RequestRecord {
    /// The time at which the request ended, in seconds on the client's monotonic clock.
    pub(crate) ended_at: f64,
    /// The MAC address for the VIP in the client's ARP cache when the request ended.
    owner_mac: String,
    /// The name of the node that answered, or the error message.
    pub(crate) responder: Result<String, String>,
}

/// Returns the testbed that all cases share. The first call boots and provisions the VMs.
pub(crate) fn shared_testbed() -> &'static VmTestbed {
    &TESTBED
}

/// Returns the testbed of machines that were not provisioned. The first call boots them, in place of those
/// of [`shared_testbed`], which would compete for the CPUs.
pub(crate) fn plain_testbed() -> &'static VmTestbed {
    &PLAIN_TESTBED
}

/// Kills all VMs and removes their sockets.
pub(crate) fn shut_down_testbeds() {
    for testbed in [&TESTBED, &PLAIN_TESTBED]
        .into_iter()
        .filter_map(LazyLock::get)
    {
        for guest in testbed.guests() {
            guest.kill();
        }
        // A static is never dropped, so remove the temporary directory explicitly.
        let _ = fs::remove_dir_all(testbed.socket_dir.path());
    }
}

// A failed boot poisons its lock, so the later cases fail at once instead of booting again.
static TESTBED: LazyLock<VmTestbed> = LazyLock::new(VmTestbed::boot_and_provision);
static PLAIN_TESTBED: LazyLock<VmTestbed> = LazyLock::new(|| {
    shut_down_testbeds();
    VmTestbed::boot()
});

// === impl VmTestbed ===

impl VmTestbed {
    /// Boots the VMs, and gives them their names and addresses. Naru is not installed on them.
    fn boot() -> Self {
        let started = Instant::now();
        let layout = Testbed::new(&Topology::three_nodes_five_pods());
        // Use a short path under /tmp, because a Unix socket path is limited to 107 bytes.
        let dir = tempfile::Builder::new().prefix("naru-vm-").tempdir();
        let dir = dir.expect("a directory");
        let hub_ports = hub::start_hub(dir.path(), layout.machines.len());
        let mut guests: Vec<Guest> = layout
            .machines
            .iter()
            .enumerate()
            .map(|(number, machine)| Guest::start(machine, number, &hub_ports[number], dir.path()))
            .collect();
        let client = guests.pop().expect("a client");
        let testbed = Self {
            layout,
            nodes: guests,
            client,
            socket_dir: dir,
        };
        thread::scope(|scope| {
            for guest in testbed.guests() {
                scope.spawn(|| {
                    guest.wait_for_boot();
                    println!("{}: up after {:.0?}", guest.machine.name, started.elapsed());
                    testbed.configure_hostname_and_addresses(guest);
                });
            }
        });
        testbed
    }

    fn boot_and_provision() -> Self {
        let started = Instant::now();
        let testbed = Self::boot();
        thread::scope(|scope| {
            for guest in testbed.guests() {
                scope.spawn(|| {
                    let output = testbed.run_provisioning_script(guest);
                    let (name, output) = (&guest.machine.name, output.replace('\n', "\n  "));
                    println!(
                        "{name}: provisioned after {:.0?}\n  {output}",
                        started.elapsed()
                    );
                });
            }
        });
        testbed.client.write_file("/tmp/probe.py", PROBE_SCRIPT);
        testbed
    }

    pub(crate) fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.nodes.iter().chain([&self.client])
    }

    /// Sets the VM's hostname and IP addresses, as Vagrant does before provisioning.
    pub(crate) fn configure_hostname_and_addresses(&self, guest: &Guest) {
        let Machine { name, address, .. } = &guest.machine;
        let prefix = self.layout.lan_subnet.prefix_len();
        guest.sh(&format!("hostname {name} && echo {name} >/etc/hostname"));
        guest.sh("ip address replace 10.0.2.15/24 dev eth0 && ip link set eth0 up");
        guest.sh(&format!(
            "ip address replace {address}/{prefix} dev eth1 && ip link set eth1 up"
        ));
    }

    /// Runs the VM's Vagrant provisioning script, and returns its output.
    fn run_provisioning_script(&self, guest: &Guest) -> String {
        let Machine { address, role, .. } = &guest.machine;
        let script = match role {
            MachineRole::Client => "client.sh",
            _ => "node.sh",
        };
        let control_plane = &self.layout.machines[0];
        guest.sh(&format!(
            "ADDRESS={address} CLUSTER=none CONTROL_PLANE={} PODS={} VIP={} \
             AGENT_ARGS='--heartbeat-interval {HEARTBEAT_INTERVAL}' bash /vagrant/provision/{script}",
            control_plane.address, self.layout.pod_cidr, self.layout.vip
        ))
    }

    /// Returns the node that announces the VIP, according to the client's ARP cache.
    pub(crate) fn vip_owner(&self) -> &Guest {
        // Send a request to populate the ARP cache.
        self.send_requests(1);
        let show = format!("ip neighbour show {}", self.layout.vip);
        let entry = self.client.sh(&show);
        let owner = self.nodes.iter().find(|node| entry.contains(&node.mac));
        owner.unwrap_or_else(|| panic!("no node announces {}: {entry}", self.layout.vip))
    }

    /// Sends `count` sequential requests from the client to the VIP, and returns their results.
    pub(crate) fn send_requests(&self, count: usize) -> Vec<RequestRecord> {
        parse_probe_output(&self.client.sh(&self.probe_command(count, 0.0)))
    }

    /// Starts sending a request from the client every 100 ms, until
    /// [`Self::stop_background_requests`] is called.
    pub(crate) fn start_background_requests(&self) {
        let probe = self.probe_command(0, 0.1);
        self.client.sh(&format!(
            "nohup {probe} >{PROBE_LOG} 2>&1 & echo $! >/tmp/probe.pid"
        ));
        self.client.wait_for(
            "requests are under way",
            Duration::from_secs(60),
            &format!("test $(wc -l <{PROBE_LOG}) -ge 5"),
        );
    }

    /// Returns the results of the background requests so far.
    pub(crate) fn background_results(&self) -> Vec<RequestRecord> {
        parse_probe_output(&self.client.sh(&format!("cat {PROBE_LOG}")))
    }

    /// Stops the background requests and returns their results.
    pub(crate) fn stop_background_requests(&self) -> Vec<RequestRecord> {
        self.client
            .sh("kill $(cat /tmp/probe.pid); while kill -0 $(cat /tmp/probe.pid) 2>/dev/null; do sleep 0.1; done");
        self.background_results()
    }

    fn probe_command(&self, count: usize, pause: f64) -> String {
        let url = format!("http://{}/", self.layout.vip);
        format!("python3 /tmp/probe.py {url} {REQUEST_TIMEOUT_SECS} {count} {pause}")
    }
}

fn parse_probe_output(text: &str) -> Vec<RequestRecord> {
    text.lines()
        .map(|line| {
            let mut words = line.splitn(3, ' ');
            let mut word = || words.next().unwrap_or_else(|| panic!("{line}"));
            let (ended, owner, responder) = (word(), word(), word());
            RequestRecord {
                ended_at: ended.parse().unwrap_or_else(|_| panic!("{line}")),
                owner_mac: owner.to_owned(),
                responder: match responder.strip_prefix("! ") {
                    Some(reason) => Err(reason.to_owned()),
                    None => Ok(responder.to_owned()),
                },
            }
        })
        .collect()
}

/// Counts the responses of each node. Panics if a request failed unexpectedly, or if the VIP moved
/// more than [`MAX_VIP_MOVES`] times.
///
/// One connection reset is tolerated for each VIP move. The Service uses `nat` mode, so the new
/// owner has no flow entry for a connection that is in flight.
pub(crate) fn count_responses_by_node(requests: &[RequestRecord]) -> BTreeMap<&str, usize> {
    let moves = requests
        .windows(2)
        .filter(|pair| pair[0].owner_mac != pair[1].owner_mac)
        .count();
    assert!(
        moves <= MAX_VIP_MOVES,
        "{moves} moves: {}",
        format_moves_and_failures(requests)
    );
    let mut counts = BTreeMap::new();
    let mut resets = 0;
    for request in requests {
        match &request.responder {
            Ok(responder) => *counts.entry(responder.as_str()).or_default() += 1,
            Err(reason) if resets < moves && reason.contains("reset by peer") => resets += 1,
            Err(reason) => panic!(
                "after {moves} moves, {reason}: {}",
                format_moves_and_failures(requests)
            ),
        }
    }
    counts
}

/// Formats the requests that failed or at which the VIP moved, one per line.
fn format_moves_and_failures(requests: &[RequestRecord]) -> String {
    let pairs = requests.windows(2);
    let pairs =
        pairs.filter(|pair| pair[0].owner_mac != pair[1].owner_mac || pair[1].responder.is_err());
    pairs.map(|pair| format!("\n{:?}", pair[1])).collect()
}

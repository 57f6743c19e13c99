//! The hosts and switches as a test sees them: how to set them up, break them and look at them.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::Duration,
};

use fastrand::Rng;
use ipnet::Ipv4Net;
use lb_api::{Reply, Request, Status, client::send_request_with_timeout};
use naru::cli::StopReason;
use tokio::sync::oneshot;

use crate::{
    kernel::{
        HostId, SwitchId,
        net::{
            host::{Address, Card, HostState, LOOPBACK, UPLINK},
            switch::SwitchState,
        },
        scheduler::{Process, exit_process},
        with_kernel,
    },
    note,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The files of `/proc` and `/sys` that an agent needs, and a gossip key.
const FILES_OF_A_HOST: [(&str, &str); 8] = [
    ("proc/self/status", "CapEff: ffffffffffffffff\n"),
    ("proc/sys/kernel/unprivileged_bpf_disabled", "2\n"),
    ("proc/sys/net/ipv4/conf/eth0/forwarding", "1\n"),
    ("proc/sys/net/ipv4/conf/eth1/forwarding", "1\n"),
    ("proc/sys/net/ipv4/conf/lo/forwarding", "1\n"),
    ("sys/devices/system/cpu/online", "0\n"),
    ("sys/devices/system/cpu/possible", "0\n"),
    ("key", "the gossip key of all simulated hosts\n"),
];

/// The senders of the stop signals, by host.
static STOP_SIGNALS: Mutex<Vec<(HostId, oneshot::Sender<StopReason>)>> = Mutex::new(Vec::new());

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub(crate) HostId);

/// A switch. The subnet of the switch number N is 10.0.N.0/24.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switch(SwitchId);

/// Returns the simulated time since the run began.
pub fn now() -> Duration {
    with_kernel(|kernel| kernel.now)
}

/// Lets simulated time pass.
pub fn sleep(time: Duration) {
    thread::sleep(time);
}

/// Lets a number of milliseconds pass.
pub fn sleep_ms(milliseconds: u64) {
    sleep(Duration::from_millis(milliseconds));
}

/// Waits until `condition` holds, and returns how long that took.
///
/// # Panics
///
/// Panics if it takes longer than `timeout_ms`.
#[track_caller]
pub fn wait_until(
    description: &str,
    timeout_ms: u64,
    mut condition: impl FnMut() -> bool,
) -> Duration {
    let start = now();
    while !condition() {
        assert!(
            now() - start < Duration::from_millis(timeout_ms),
            "not within {timeout_ms} ms: {description}"
        );
        sleep(POLL_INTERVAL);
    }
    now() - start
}

/// Returns a generator for the test's own choices. They depend on the seed alone, and not on the agents.
pub fn random() -> Rng {
    with_kernel(|kernel| kernel.test_rng.fork())
}

/// Returns the seed, by which a test can take its cases in turn.
pub fn seed() -> u64 {
    with_kernel(|kernel| kernel.seed)
}

fn write_file(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt;
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

impl Switch {
    /// The switch of every host's first card.
    pub const LAN: Self = Self(0);

    /// Adds a further switch, or a cable between two hosts.
    pub fn add() -> Self {
        with_kernel(|kernel| {
            kernel.switches.push(SwitchState::default());
            Self(kernel.switches.len() - 1)
        })
    }

    /// Returns the address of this switch's subnet that ends in `number`.
    pub const fn address(self, number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, self.0 as u8, number)
    }

    fn change(self, description: &str, change: impl FnOnce(&mut SwitchState)) {
        note(format!("switch {}: {description}", self.0));
        with_kernel(|kernel| change(&mut kernel.switches[self.0]));
    }

    /// Loses a share of all frames.
    pub fn set_loss(self, percent: u8) {
        self.change(&format!("loses {percent} %"), |switch| {
            switch.loss_percent = percent;
        });
    }

    /// Delays each frame by up to `limit`, and so reorders them.
    pub fn set_jitter(self, limit: Duration) {
        self.change(&format!("delays by up to {limit:?}"), |switch| {
            switch.max_jitter = limit;
        });
    }

    /// Stops all frames. The cards keep their carrier.
    pub fn set_down(self, is_down: bool) {
        self.change(if is_down { "down" } else { "up" }, |switch| {
            switch.is_down = is_down;
        });
    }
}

impl Host {
    /// Adds a host whose address on the LAN ends in `number`. Its default route leads to 10.0.0.254.
    pub fn add(name: &str, number: u8) -> Self {
        let host = with_kernel(|kernel| {
            kernel.hosts.push(HostState {
                name: name.to_owned(),
                root: kernel.root.join(name),
                addresses: vec![Address::permanent(
                    LOOPBACK,
                    Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 8),
                )],
                gateway: Some(Switch::LAN.address(254)),
                ..HostState::default()
            });
            Self(kernel.hosts.len() - 1)
        });
        host.add_card(Switch::LAN, number);
        host
    }

    /// Connects a further card to `switch`, with the address that ends in `number`.
    pub fn add_card(self, switch: Switch, number: u8) {
        self.access(|host| {
            let ifindex = UPLINK + host.cards.len() as u32;
            let mac = [2, 0, 0, 0, switch.0 as u8, number];
            host.cards.insert(
                ifindex,
                Card {
                    mac,
                    switch: switch.0,
                    ..Card::default()
                },
            );
            host.addresses.push(Address::permanent(
                ifindex,
                Ipv4Net::new_assert(switch.address(number), 24),
            ));
        });
    }

    fn access<T>(self, access: impl FnOnce(&mut HostState) -> T) -> T {
        with_kernel(|kernel| access(&mut kernel.hosts[self.0]))
    }

    fn note(self, event: &str) {
        note(format!("{}: {event}", self.name()));
    }

    fn change(self, event: &str, change: impl FnOnce(&mut HostState)) {
        self.note(event);
        self.access(change);
    }

    /// Returns the host's name, which is also its node name.
    pub fn name(self) -> String {
        self.access(|host| host.name.clone())
    }

    /// Returns the host's address on the LAN.
    pub fn ip(self) -> Ipv4Addr {
        self.access(|host| host.primary_address(UPLINK))
    }

    /// Returns the real path of one of the host's files.
    pub fn path(self, file: &str) -> PathBuf {
        self.access(|host| host.root.join(file))
    }

    /// Replaces one of the host's files, as an editor does.
    pub fn write_file(self, file: &str, text: &str) {
        let draft = self.path("draft");
        write_file(&draft, text);
        fs::create_dir_all(self.path(file).parent().unwrap()).unwrap();
        fs::rename(draft, self.path(file)).unwrap();
        with_kernel(|kernel| kernel.poll_real_files());
    }

    /// Starts or stops a server on a TCP and UDP port. It answers all data with the last byte of [`Self::ip`].
    pub fn set_serving(self, port: u16, is_serving: bool) {
        self.access(|host| match is_serving {
            true => host.served_ports.insert(port),
            false => host.served_ports.remove(&port),
        });
    }

    /// Replaces the next hop of the default route.
    pub fn set_gateway(self, gateway: Ipv4Addr) {
        self.access(|host| host.gateway = Some(gateway));
    }

    /// Gives the loopback interface an address, as a server in mode `direct` needs.
    pub fn add_loopback_address(self, ip: Ipv4Addr) {
        self.access(|host| host.addresses.push(Address::permanent(LOOPBACK, ip.into())));
    }

    /// Gives the first card a further address and announces that, or removes it.
    pub fn set_extra_address(self, ip: Ipv4Addr, is_present: bool) {
        self.note(&format!(
            "{} {ip}",
            if is_present { "takes" } else { "drops" }
        ));
        with_kernel(|kernel| {
            kernel.hosts[self.0]
                .addresses
                .retain(|address| address.network != ip.into());
            if is_present {
                kernel.hosts[self.0]
                    .addresses
                    .push(Address::permanent(UPLINK, ip.into()));
                kernel.send_gratuitous_arp((self.0, UPLINK), ip);
            }
        });
    }

    /// Returns whether the host would answer an ARP request for `ip` on the LAN.
    pub fn answers_for(self, ip: Ipv4Addr) -> bool {
        with_kernel(|kernel| kernel.would_answer_arp((self.0, UPLINK), ip))
    }
}

/// The agent.
impl Host {
    /// Starts `naru agent` with the host's name and directories, and with `options`. That boots a host that is off,
    /// and kills an agent that still runs.
    pub fn start_agent(self, options: &[String]) {
        self.kill_agent();
        self.change("start", |host| host.is_off = false);
        for (file, text) in FILES_OF_A_HOST
            .iter()
            .filter(|(file, _)| !self.path(file).exists())
        {
            write_file(&self.path(file), text);
        }
        let mut arguments = vec![format!("--node-name={}", self.name())];
        arguments.extend(
            ["state", "run", "pin"]
                .map(|kind| format!("--{kind}-dir={}", self.path(kind).display())),
        );
        arguments.extend_from_slice(options);
        let (signal, stop) = oneshot::channel();
        STOP_SIGNALS.lock().unwrap().push((self.0, signal));
        with_kernel(|kernel| {
            let process = Some(kernel.scheduler.processes.len());
            kernel.scheduler.processes.push(Process {
                host: Some(self.0),
                ..Process::default()
            });
            (
                kernel.hosts[self.0].agent,
                kernel.scheduler.process_of_next_thread,
            ) = (process, process);
        });
        let run = move || {
            let stop = Box::pin(async { stop.await.unwrap() });
            if let Err(error) =
                naru::cli::run_agent_until(stop, arguments, lb_object::COMPRESSED_OBJECT)
            {
                self.note(&format!("the agent fails: {error:#}"));
            }
            exit_process()
        };
        thread::Builder::new()
            .stack_size(8 << 20)
            .spawn(run)
            .unwrap();
    }

    fn access_agent<T>(self, access: impl FnOnce(&mut Process) -> T) -> Option<T> {
        with_kernel(|kernel| {
            let process = &mut kernel.scheduler.processes[kernel.hosts[self.0].agent?];
            (!process.has_ended).then(|| access(process))
        })
    }

    /// Returns whether the host has an agent's process.
    pub fn has_agent(self) -> bool {
        self.access_agent(|_| ()).is_some()
    }

    /// Returns whether the host has an agent that is neither paused nor frozen.
    pub fn is_agent_running(self) -> bool {
        self.access_agent(|agent| !agent.is_paused) == Some(true) && !self.is_frozen()
    }

    /// Returns whether the host has an agent that has got a signal to stop.
    pub fn is_agent_stopping(self) -> bool {
        let awaits_signal = (STOP_SIGNALS.lock().unwrap().iter()).any(|(host, _)| *host == self.0);
        !awaits_signal && self.has_agent()
    }

    /// Sends the agent SIGTERM or SIGUSR1, and returns at once.
    pub fn signal_agent(self, reason: StopReason) {
        self.note(&format!("signal for {reason:?}"));
        let signals = Vec::from_iter(
            STOP_SIGNALS
                .lock()
                .unwrap()
                .extract_if(.., |(host, _)| *host == self.0),
        );
        for (_, signal) in signals {
            // An agent that has exited needs no signal.
            _ = signal.send(reason);
        }
    }

    /// Stops the agent, and waits until it has exited.
    pub fn stop_agent(self, reason: StopReason) {
        self.signal_agent(reason);
        wait_until("the agent exits", 15_000, || !self.has_agent());
    }

    /// Sends the agent SIGKILL.
    pub fn kill_agent(self) {
        if self.has_agent() {
            self.note("kill");
            with_kernel(|kernel| kernel.kill(kernel.hosts[self.0].agent.unwrap()));
        }
    }

    /// Kills the agent in the middle of its work, before its call of `bpf(2)` with this number from now on.
    pub fn kill_agent_at_bpf_call(self, number: Option<u32>) {
        self.change(&format!("kill at call {number:?}"), |host| {
            host.bpf_calls_until_kill = number;
        });
    }

    /// Kills the agent before it replaces the program of a link for the time with this number from now on.
    pub fn kill_agent_at_link_update(self, number: u32) {
        self.change(&format!("kill at link update {number}"), |host| {
            host.link_updates_until_kill = Some(number);
        });
    }

    /// Sends the agent SIGSTOP or SIGCONT.
    pub fn set_agent_paused(self, is_paused: bool) {
        self.note(if is_paused { "pause" } else { "resume" });
        self.access_agent(|agent| agent.is_paused = is_paused);
    }

    /// Lets each thread of the agent wait for a CPU, for up to `limit`.
    pub fn set_overload(self, limit: Duration) {
        self.note(&format!("threads wait for up to {limit:?}"));
        self.access_agent(|agent| agent.max_wakeup_delay = limit);
    }

    /// Asks the agent on its control socket.
    pub fn request(self, request: &Request) -> Result<Reply, String> {
        send_request_with_timeout(REPLY_TIMEOUT, &self.path("run"), request)
            .map_err(|error| error.to_string())
    }

    /// Returns the status of an agent that answers.
    pub fn status(self) -> Option<Status> {
        match self.request(&Request::Status) {
            Ok(Reply::Status(status)) => Some(*status),
            _ => None,
        }
    }
}

/// Faults of the machine and its cables.
impl Host {
    /// Writes all changes of the state directory to the disk, as an orderly shutdown does.
    pub fn sync_disk(self) {
        self.change("sync", |host| host.disk.sync_state_directory(&host.root));
    }

    /// Cuts the power. The state directory loses all changes that were not synced, also those of the test.
    pub fn power_off(self) {
        self.note("power off");
        with_kernel(|kernel| kernel.cut_power(self.0));
        for directory in ["pin", "run"]
            .map(|name| self.path(name))
            .iter()
            .filter(|path| path.exists())
        {
            fs::remove_dir_all(directory).unwrap();
        }
    }

    /// Ends all faults of the host and of its agent's process. A host that is off boots without an agent.
    pub fn repair(self) {
        self.change("repair", |host| {
            (host.is_off, host.is_frozen, host.is_disk_full) = (false, false, false);
            (host.failing_map_write_percent, host.bpf_calls_until_kill) = (0, None);
            host.link_updates_until_kill = None;
            host.blocked_ports.clear();
            host.cards.values_mut().for_each(|card| card.side = 0);
        });
        self.access_agent(|agent| {
            (agent.is_paused, agent.max_wakeup_delay) = (false, Duration::ZERO);
        });
        for ifindex in self.access(|host| Vec::from_iter(host.cards.keys().copied())) {
            with_kernel(|kernel| kernel.set_unplugged((self.0, ifindex), false));
        }
    }

    /// Returns whether the first card has a carrier.
    pub fn is_plugged_in(self) -> bool {
        self.access(|host| !host.cards[&UPLINK].is_unplugged)
    }

    /// Stops or continues the whole machine, like a virtual machine. Its clock goes on.
    pub fn set_frozen(self, is_frozen: bool) {
        self.change(if is_frozen { "freeze" } else { "thaw" }, |host| {
            host.is_frozen = is_frozen;
        });
    }

    /// Returns whether the machine stands still.
    pub fn is_frozen(self) -> bool {
        self.access(|host| host.is_frozen)
    }

    /// Moves the first card to a side of the split LAN. All cards begin on side 0.
    pub fn set_side(self, side: u8) {
        self.change(&format!("side {side}"), |host| {
            host.cards.get_mut(&UPLINK).unwrap().side = side;
        });
    }

    /// Returns the side of the split LAN that the host is on.
    pub fn side(self) -> u8 {
        self.access(|host| host.cards[&UPLINK].side)
    }

    /// Pulls the cable to `switch`, or plugs it in.
    pub fn set_unplugged(self, switch: Switch, is_unplugged: bool) {
        self.note(&format!(
            "{} switch {}",
            if is_unplugged { "unplug" } else { "plug in" },
            switch.0
        ));
        let ifindex = self.access(|host| {
            *host
                .cards
                .iter()
                .find(|(_, card)| card.switch == switch.0)
                .unwrap()
                .0
        });
        with_kernel(|kernel| kernel.set_unplugged((self.0, ifindex), is_unplugged));
    }

    /// Lets a firewall drop the packets to `port`, in both directions.
    pub fn set_port_blocked(self, port: u16, is_blocked: bool) {
        self.note(&format!(
            "{} port {port}",
            if is_blocked { "block" } else { "open" }
        ));
        self.access(|host| match is_blocked {
            true => host.blocked_ports.insert(port),
            false => host.blocked_ports.remove(&port),
        });
    }

    /// Lets each write to a file fail.
    pub fn set_disk_full(self, is_full: bool) {
        self.change(if is_full { "disk full" } else { "disk free" }, |host| {
            host.is_disk_full = is_full;
        });
    }

    /// Lets a share of the agent's updates and deletions of map entries fail.
    pub fn set_failing_map_writes(self, percent: u8) {
        self.change(&format!("{percent} % of map writes fail"), |host| {
            host.failing_map_write_percent = percent;
        });
    }
}

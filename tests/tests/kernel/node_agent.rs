//! Runs the real agent on the VM's network devices.

use std::{
    fs::{self, File},
    ops::Deref,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use lb_api::{
    Reply, Request,
    client::{self, ClientError},
};
use serde_json::Value;

use crate::{
    network::{self, EMULATION_TIMEOUT, TestNetwork, binary_path_from_env},
    paths,
};

const PIN_DIR: &str = "/sys/fs/bpf/naru-kernel";
const STATE_DIR: &str = "/run/naru-kernel";
const LOG_FILE: &str = "/run/naru-kernel.log";
const CONFIG_FILE: &str = "/run/naru-kernel.yaml";
/// The cgroup whose processes get socket-level load balancing.
pub(crate) const CGROUP: &str = "/sys/fs/cgroup/node";

/// The running agent. Tests share it where possible, because loading its programs is slow on an
/// emulated CPU.
static RUNNING_AGENT: Mutex<Option<NodeAgent>> = Mutex::new(None);

/// An agent process. Dropping it kills the process and detaches its BPF programs.
pub(crate) struct NodeAgent {
    args: Vec<String>,
    process: Child,
    /// The result of [`read_per_cpu_bytes`] before the agent started.
    pub(crate) per_cpu_bytes_before_start: u64,
}

/// Exclusive access to the running agent. Only one agent runs at a time.
pub(crate) struct AgentGuard(MutexGuard<'static, Option<NodeAgent>>);

impl Deref for AgentGuard {
    type Target = NodeAgent;

    fn deref(&self) -> &NodeAgent {
        self.0.as_ref().expect("an agent")
    }
}

/// Returns an agent that is attached only to the primary NIC, started with the extra arguments
/// `args`.
pub(crate) fn agent_on_nic(network: &TestNetwork, args: &[&str]) -> AgentGuard {
    let vip = paths::NIC.vip;
    let mut all_args = vec!["--interface".to_owned(), network.uplink.clone()];
    for vip in [format!("{vip}:80"), format!("{vip}:80/udp")] {
        all_args.extend(["--vip".to_owned(), vip]);
    }
    for (_, address) in paths::NIC.backends {
        all_args.extend(["--backend".to_owned(), address.to_owned()]);
    }
    all_args.extend(args.iter().map(|&arg| arg.to_owned()));
    reuse_or_start_agent(all_args)
}

/// Returns an agent that is attached to every test device and the cgroup, and serves all test VIPs.
/// The NICs get native XDP.
pub(crate) fn agent_on_all_devices(network: &TestNetwork) -> AgentGuard {
    fs::write(CONFIG_FILE, paths::agent_config_yaml()).unwrap();
    fs::create_dir_all(CGROUP).unwrap();
    let mut args = vec![
        "--config",
        CONFIG_FILE,
        "--cgroup",
        CGROUP,
        "--attach",
        "native",
    ];
    let all_vlans = network::vlan_name("*");
    for name in [
        &network.uplink,
        &network.trunk,
        network::BOND_DEVICE,
        network::BRIDGE_DEVICE,
        &all_vlans,
        network::VXLAN_DEVICE,
        network::IPIP_DEVICE,
    ] {
        args.extend(["--interface", name]);
    }
    reuse_or_start_agent(args.into_iter().map(Into::into).collect())
}

impl AgentGuard {
    /// Kills the agent, starts one with a larger flow table, and waits until all hooks use that.
    pub(crate) fn restart_with_larger_flow_table(&mut self) {
        let mut agent = self.0.take().unwrap();
        agent.process.kill().unwrap();
        agent.process.wait().unwrap();
        let agent = self.0.insert(NodeAgent::start(agent.args.clone(), "65536"));
        let deadline = Instant::now() + EMULATION_TIMEOUT;
        while !agent.read_log().contains("new connections were paused") {
            assert!(Instant::now() < deadline, "{}", agent.read_log());
            thread::sleep(Duration::from_secs(1));
        }
        let log = agent.read_log();
        assert!(!log.contains("one after the other"), "{log}");
    }
}

/// Returns the running agent if it was started with `args`. Otherwise replaces it with a new agent.
fn reuse_or_start_agent(args: Vec<String>) -> AgentGuard {
    let mut running = RUNNING_AGENT.lock().unwrap_or_else(PoisonError::into_inner);
    if running.as_ref().is_none_or(|agent| agent.args != args) {
        if let Some(agent) = running.take() {
            agent.stop_and_detach();
        }
        *running = Some(NodeAgent::start(args, "16384"));
    }
    AgentGuard(running)
}

/// Stops the running agent, if there is one.
pub(crate) fn stop_running_agent() {
    let mut running = RUNNING_AGENT.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(agent) = running.take() {
        agent.stop_and_detach();
    }
}

// === impl NodeAgent ===

impl NodeAgent {
    /// Asserts that the agent reports only the two expected warnings: BGP-advertised services use
    /// mode `nat`, and the BGP peer is down outside the VRF test.
    pub(crate) fn assert_no_unexpected_warnings(&self) {
        let status = self.fetch_status();
        for warning in status["warnings"].as_array().unwrap() {
            let text = warning.to_string();
            let expected = [
                "has mode nat, and its address is advertised",
                "is down, so it sends",
            ];
            assert!(
                expected.iter().any(|phrase| text.contains(phrase)),
                "{warning}"
            );
        }
    }

    /// Starts an agent and waits until it has claimed all of its VIPs.
    fn start(args: Vec<String>, max_flows: &str) -> Self {
        fs::create_dir_all(STATE_DIR).unwrap();
        let log = File::create(LOG_FILE).unwrap();
        let per_cpu_bytes_before_start = read_per_cpu_bytes();
        let process = naru_command()
            .args(["agent", "--max-flows", max_flows])
            .args(&args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut agent = Self {
            args,
            process,
            per_cpu_bytes_before_start,
        };
        let deadline = Instant::now() + EMULATION_TIMEOUT;
        loop {
            let claimed = request_status()
                .ok()
                .map(|status| status["announced"].clone());
            let claimed = claimed.as_ref().and_then(Value::as_array);
            // A VIP on a tunnel device without ARP is ready in the state "silent".
            let is_ready = |vip: &Value| {
                let state = vip["state"].as_str().unwrap_or_default();
                state == "answering" || state.starts_with("silent")
            };
            if claimed.is_some_and(|vips| !vips.is_empty() && vips.iter().all(is_ready)) {
                return agent;
            }
            let exit_status = agent.process.try_wait().unwrap();
            assert!(
                exit_status.is_none(),
                "the agent exited:\n{}",
                agent.read_log()
            );
            let timed_out = Instant::now() > deadline;
            assert!(!timed_out, "the agent is not ready:\n{}", agent.read_log());
            thread::sleep(Duration::from_secs(1));
        }
    }

    pub(crate) fn fetch_status(&self) -> Value {
        request_status().unwrap_or_else(|error| panic!("{error}\n{}", self.read_log()))
    }

    /// Returns the entry of the agent's status that describes how it is attached to `interface`.
    pub(crate) fn attachment_status(&self, interface: &str) -> Value {
        let status = self.fetch_status();
        let mut rows = status["attachments"].as_array().unwrap().iter();
        let row = rows.find(|row| row["interface"] == interface);
        row.unwrap_or_else(|| panic!("not attached to {interface}: {status}"))
            .clone()
    }

    /// Returns the number of packets that got `verdict` at `hook`.
    pub(crate) fn packet_count(&self, hook: &str, verdict: &str) -> u64 {
        let status = self.fetch_status();
        let rows = status["verdicts"].as_array().unwrap();
        rows.iter()
            .find(|row| row["hook"] == hook && row["verdict"] == verdict)
            .map_or(0, |row| row["packets"].as_u64().unwrap())
    }

    /// Returns the agent's log output so far.
    pub(crate) fn read_log(&self) -> String {
        fs::read_to_string(LOG_FILE).unwrap_or_default()
    }

    /// Kills the agent, and asserts that `naru detach` succeeds and removes all pinned objects.
    fn stop_and_detach(mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let output = naru_command().arg("detach").output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "naru detach: {text}");
        assert!(
            !Path::new(PIN_DIR).exists(),
            "pinned objects remain after naru detach"
        );
    }
}

impl Drop for NodeAgent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = naru_command().arg("detach").output();
    }
}

/// Returns the memory that the kernel's per-CPU allocator holds for all possible CPUs.
pub(crate) fn read_per_cpu_bytes() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap();
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("Percpu:"));
    let kibibytes = line.unwrap().trim().trim_end_matches(" kB");
    kibibytes.parse::<u64>().unwrap() * 1024
}

fn naru_command() -> Command {
    let mut command = Command::new(binary_path_from_env("NARU_BIN"));
    command.args(["--pin-dir", PIN_DIR, "--state-dir", STATE_DIR]);
    command
}

/// Requests the agent's status over the control socket. Running `naru status` would take a second
/// on an emulated CPU.
fn request_status() -> Result<Value, ClientError> {
    match client::send_request(Path::new(STATE_DIR), &Request::Status)? {
        Reply::Status(status) => Ok(serde_json::to_value(status).unwrap()),
        other => panic!("{other:?}"),
    }
}

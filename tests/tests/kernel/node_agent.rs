//! The real agent on the guest's devices.

use std::{
    fs::{self, File},
    ops::Deref,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use naru::control::{
    Reply, Request,
    client::{self, ClientError},
};
use serde_json::Value;

use crate::{
    network::{self, Machine, PATIENCE, binary},
    paths,
};

const PINS: &str = "/sys/fs/bpf/naru-kernel";
const STATE: &str = "/run/naru-kernel";
const LOG: &str = "/run/naru-kernel.log";
const CONFIGURATION: &str = "/run/naru-kernel.yaml";
/// The cgroup whose processes are served at their sockets.
pub(crate) const CGROUP: &str = "/sys/fs/cgroup/node";

/// Loading the programs takes long on an emulated processor: what can, shares an agent.
static RUNNING: Mutex<Option<NodeAgent>> = Mutex::new(None);

/// An agent; dropped, it ends, and its programs are taken off the devices.
pub(crate) struct NodeAgent {
    args: Vec<String>,
    process: Child,
}

/// The agent that runs. There is one at a time.
pub(crate) struct Running(MutexGuard<'static, Option<NodeAgent>>);

impl Deref for Running {
    type Target = NodeAgent;

    fn deref(&self) -> &NodeAgent {
        self.0.as_ref().expect("an agent")
    }
}

/// An agent on the card alone, with further arguments.
pub(crate) fn on_card(machine: &Machine, args: &[&str]) -> Running {
    let vip = paths::CARD.vip;
    let mut all = vec!["--interface".to_owned(), machine.uplink.clone()];
    for vip in [format!("{vip}:80"), format!("{vip}:80/udp")] {
        all.extend(["--vip".to_owned(), vip]);
    }
    for (_, address) in paths::CARD.servers {
        all.extend(["--backend".to_owned(), address.to_owned()]);
    }
    all.extend(args.iter().map(|&arg| arg.to_owned()));
    with(all)
}

/// An agent on every device, for all sites and for the processes of the cgroup.
pub(crate) fn on_all(machine: &Machine) -> Running {
    fs::write(CONFIGURATION, paths::configuration()).unwrap();
    fs::create_dir_all(CGROUP).unwrap();
    let mut args = vec!["--config", CONFIGURATION, "--cgroup", CGROUP];
    for name in [
        &machine.uplink,
        &machine.vlan,
        network::BOND,
        network::TUNNEL,
        network::IPIP,
    ] {
        args.extend(["--interface", name]);
    }
    with(args.into_iter().map(Into::into).collect())
}

/// An agent with these arguments: the one that runs, where it has them, else a new one.
fn with(args: Vec<String>) -> Running {
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    if running.as_ref().is_none_or(|agent| agent.args != args) {
        if let Some(agent) = running.take() {
            agent.end();
        }
        *running = Some(NodeAgent::start(args));
    }
    Running(running)
}

/// Ends the agent that runs, if one does.
pub(crate) fn end() {
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(agent) = running.take() {
        agent.end();
    }
}

// === impl NodeAgent ===

impl NodeAgent {
    /// None but those that are due: the services have mode `nat`, and the router runs in one case only.
    pub(crate) fn assert_no_warnings(&self) {
        let status = self.status();
        for warning in status["warnings"].as_array().unwrap() {
            let text = warning.to_string();
            let due = ["has mode nat, and routers are told", "is down, so it sends"];
            assert!(due.iter().any(|it| text.contains(it)), "{warning}");
        }
    }

    /// Starts it, and waits until it answers for all addresses.
    fn start(args: Vec<String>) -> Self {
        fs::create_dir_all(STATE).unwrap();
        let log = File::create(LOG).unwrap();
        let process = naru()
            .args(["agent", "--max-flows", "16384"])
            .args(&args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut agent = Self { args, process };
        let deadline = Instant::now() + PATIENCE;
        loop {
            let claimed = status().ok().map(|status| status["announced"].clone());
            let claimed = claimed.as_ref().and_then(Value::as_array);
            // Nobody asks for an address by a tunnel without ARP.
            let said = |it: &Value| {
                let state = it["state"].as_str().unwrap_or_default();
                state == "answering" || state.starts_with("silent")
            };
            if claimed.is_some_and(|all| !all.is_empty() && all.iter().all(said)) {
                return agent;
            }
            let ended = agent.process.try_wait().unwrap();
            assert!(ended.is_none(), "the agent ended:\n{}", agent.log());
            let late = Instant::now() > deadline;
            assert!(!late, "the agent is not ready:\n{}", agent.log());
            thread::sleep(Duration::from_secs(1));
        }
    }

    pub(crate) fn status(&self) -> Value {
        status().unwrap_or_else(|error| panic!("{error}\n{}", self.log()))
    }

    /// How it is attached to an interface.
    pub(crate) fn attachment(&self, interface: &str) -> Value {
        let status = self.status();
        let mut rows = status["attachments"].as_array().unwrap().iter();
        let row = rows.find(|row| row["interface"] == interface);
        row.unwrap_or_else(|| panic!("not on {interface}: {status}"))
            .clone()
    }

    /// How often a verdict was given at a hook.
    pub(crate) fn packets(&self, hook: &str, verdict: &str) -> u64 {
        let status = self.status();
        let rows = status["verdicts"].as_array().unwrap();
        rows.iter()
            .find(|row| row["hook"] == hook && row["verdict"] == verdict)
            .map_or(0, |row| row["packets"].as_u64().unwrap())
    }

    /// What it has logged.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(LOG).unwrap_or_default()
    }

    /// Ends it and takes everything off the devices, which must succeed.
    fn end(mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let output = naru().arg("detach").output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "naru detach: {text}");
        assert!(!Path::new(PINS).exists(), "pins are left");
    }
}

impl Drop for NodeAgent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = naru().arg("detach").output();
    }
}

fn naru() -> Command {
    let mut command = Command::new(binary("NARU_BIN"));
    command.args(["--pin-dir", PINS, "--state-dir", STATE]);
    command
}

/// As `naru status` asks, which takes an emulated processor a second to start.
fn status() -> Result<Value, ClientError> {
    match client::call(Path::new(STATE), &Request::Status)? {
        Reply::Status(status) => Ok(serde_json::to_value(status).unwrap()),
        other => panic!("{other:?}"),
    }
}

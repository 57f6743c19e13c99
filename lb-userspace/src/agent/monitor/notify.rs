//! A program of the administrator that is told what happens here, as keepalived's notify scripts are.
//!
//! A task of its own compares what it has told with what is, so the agent never waits for it. What
//! has changed back before its turn came is not told.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, process::Stdio, time::Duration};

use lb_model::{Service, ServiceName, Shared};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::{AccessFlags, Pid, access},
};
use tokio::{
    process::Command,
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::timeout,
};

/// Programs that run at a time.
const AT_ONCE: usize = 8;
/// How long one may run.
const LIMIT: Duration = Duration::from_secs(30);
/// How long an agent that stops waits for them.
const FAREWELL: Duration = Duration::from_secs(5);

/// What is told of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// Well while this node announces it.
    Address(IpAddr),
    /// Well while it has a backend that takes new flows.
    Service(ServiceName),
}

/// What is so now. The services are shared with the agent's, so that a copy costs little.
#[derive(Clone, Default, PartialEq)]
struct Now {
    addresses: BTreeSet<IpAddr>,
    services: Shared<ServiceName, Service>,
}

/// What the program was told last.
#[derive(Default)]
struct Told {
    addresses: BTreeSet<IpAddr>,
    without_backend: BTreeSet<ServiceName>,
}

/// Tells a program; see `--notify`.
pub(crate) struct Hook {
    now: watch::Sender<Now>,
    task: JoinHandle<()>,
}

// === impl Hook ===

impl Hook {
    /// `addresses` are those that an earlier agent of this node has left.
    pub(crate) fn start(program: PathBuf, node: String, addresses: BTreeSet<IpAddr>) -> Self {
        if let Err(error) = access(&program, AccessFlags::X_OK) {
            let program = program.display();
            tracing::error!("--notify {program} cannot be run: {}", error.desc());
        }
        let told = Told {
            addresses: addresses.clone(),
            ..Told::default()
        };
        let (now, changes) = watch::channel(Now {
            addresses,
            ..Now::default()
        });
        let task = tokio::spawn(tell_all(program, node, told, changes));
        Self { now, task }
    }

    /// Has the program know of what this node announces and serves.
    pub(crate) fn tell(
        &self,
        addresses: BTreeSet<IpAddr>,
        services: &Shared<ServiceName, Service>,
    ) {
        let now = Now {
            addresses,
            services: services.clone(),
        };
        self.now.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    /// Lets those programs end that run, and tells what is not told yet.
    pub(crate) async fn end(self) {
        drop(self.now);
        if timeout(FAREWELL, self.task).await.is_err() {
            tracing::warn!(
                "the program of --notify is still running; the agent does not wait for it"
            );
        }
    }
}

async fn tell_all(program: PathBuf, node: String, mut told: Told, mut now: watch::Receiver<Now>) {
    let mut running = JoinSet::new();
    let mut busy = BTreeSet::new();
    let mut ends = false;
    loop {
        // A copy, since the agent could not change what is borrowed.
        let current = now.borrow_and_update().clone();
        for (subject, well) in told.news(&current) {
            // One after the other of the same subject: the last word is the truth.
            if running.len() == AT_ONCE || !busy.insert(subject.clone()) {
                continue;
            }
            told.note(&subject, well);
            let (event, name) = subject.event(well);
            let mut command = Command::new(&program);
            command.args([event, &name]).env("NARU_NODE", &node);
            let program = program.clone();
            running.spawn(async move {
                match run(command, LIMIT).await {
                    Ok(()) => tracing::debug!("{} {event} {name}: done", program.display()),
                    Err(why) => tracing::error!("{} {event} {name}: {why}", program.display()),
                }
                subject
            });
        }
        if ends && running.is_empty() {
            return;
        }
        tokio::select! {
            changed = now.changed(), if !ends => ends = changed.is_err(),
            Some(ended) = running.join_next() => if let Ok(subject) = ended {
                busy.remove(&subject);
            }
        }
    }
}

/// Runs it to its end, which comes after `limit` at the latest.
async fn run(mut command: Command, limit: Duration) -> Result<(), String> {
    // In a group of its own, which ends as a whole.
    let child = command.stdin(Stdio::null()).process_group(0).spawn();
    let mut child = child.map_err(|error| format!("cannot be started: {error}"))?;
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    match timeout(limit, child.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("failed: {status}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => {
            let killed = group.map(|it| killpg(Pid::from_raw(it), Signal::SIGKILL));
            match killed {
                Some(Err(error)) => Err(format!(
                    "has run for {limit:?} and cannot be killed: {error}"
                )),
                _ => Err(format!("was killed after {limit:?}")),
            }
        }
    }
}

// === impl Subject ===

impl Subject {
    /// The arguments of the program.
    fn event(&self, well: bool) -> (&'static str, String) {
        match (self, well) {
            (Self::Address(ip), true) => ("address-gained", ip.to_string()),
            (Self::Address(ip), false) => ("address-lost", ip.to_string()),
            (Self::Service(name), true) => ("service-up", name.to_string()),
            (Self::Service(name), false) => ("service-down", name.to_string()),
        }
    }
}

// === impl Told ===

impl Told {
    /// What is otherwise now, and whether it is well. Nothing is said of a service that is gone.
    fn news(&mut self, now: &Now) -> Vec<(Subject, bool)> {
        self.without_backend
            .retain(|name| now.services.contains_key(name));
        let moved = self.addresses.symmetric_difference(&now.addresses);
        let moved = moved.map(|ip| (Subject::Address(*ip), now.addresses.contains(ip)));
        let services = now.services.iter();
        let services = services.filter(|(_, it)| it.protocol().is_some());
        let changed = services.filter_map(|(name, service)| {
            let served = service.is_served();
            let news = served == self.without_backend.contains(name);
            news.then(|| (Subject::Service(name.clone()), served))
        });
        moved.chain(changed).collect()
    }

    fn note(&mut self, subject: &Subject, well: bool) {
        match (subject, well) {
            (Subject::Address(ip), true) => self.addresses.insert(*ip),
            (Subject::Address(ip), false) => self.addresses.remove(ip),
            (Subject::Service(name), true) => self.without_backend.remove(name),
            (Subject::Service(name), false) => self.without_backend.insert(name.clone()),
        };
    }
}

#[cfg(test)]
mod tests;

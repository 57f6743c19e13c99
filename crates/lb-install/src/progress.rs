//! Tells the user what happens, and waits for it.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io::{self, Write},
    time::Duration,
};

use anyhow::{anyhow, bail};
use itertools::Itertools;
use k8s_openapi::api::core::v1::Pod;
use lb_model::escape_control_characters;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints a line on standard error, which leaves standard output to the result.
pub(super) fn report(line: impl Display) {
    // A closed terminal must not keep the installer from removing its pods.
    writeln!(
        io::stderr(),
        "{}",
        escape_control_characters(&line.to_string())
    )
    .ok();
}

/// The signals that end a run. Once this exists, they no longer kill the process.
pub(super) struct Interruptions([Signal; 3]);

impl Interruptions {
    pub(super) fn catch() -> io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    /// Runs `task`, unless a signal has arrived or arrives meanwhile.
    pub(super) async fn run<T>(
        &mut self,
        task: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            result = task => return result,
        }
        Err(anyhow!("interrupted; run the command again to complete it"))
    }
}

/// The state of one thing that is waited for.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum State {
    Waiting(String),
    Done(&'static str),
}

/// Polls `read_states` until all are done, and reports each change. Fails after `timeout` without a new state.
pub(super) async fn wait_until_done(
    timeout: Duration,
    read_states: impl AsyncFn() -> anyhow::Result<Vec<(String, State)>>,
) -> anyhow::Result<()> {
    let (mut seen, mut changed_at) = (BTreeMap::<String, Vec<State>>::new(), Instant::now());
    loop {
        // The API server may be away for a moment, and a crash loop repeats its states without any progress.
        let states = read_states().await;
        let states = states.unwrap_or_else(|error| {
            vec![("cluster".to_owned(), State::Waiting(format!("{error:#}")))]
        });
        let mut pending = Vec::new();
        for (subject, state) in &states {
            let text = match state {
                State::Waiting(text) => text,
                State::Done(text) => *text,
            };
            let earlier = seen.entry(subject.clone()).or_default();
            if !earlier.contains(state) {
                report(format_args!("{subject}: {text}"));
                earlier.push(state.clone());
                changed_at = Instant::now();
            }
            if matches!(state, State::Waiting(_)) {
                pending.push(format!("  {subject}: {text}"));
            }
        }
        if pending.is_empty() {
            return Ok(());
        } else if changed_at.elapsed() > timeout {
            bail!(
                "nothing has moved for {timeout:?}; `kubectl -n naru-system describe pods` shows more, and \
                 the next run goes on from here\n{}",
                pending.join("\n")
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns what keeps `pod` from being ready.
pub(super) fn describe_wait(pod: &Pod) -> String {
    let status = pod.status.clone().unwrap_or_default();
    let join = |reason: Option<String>, message: Option<String>| {
        let words = reason.into_iter().chain(message).join(": ");
        Some(words.split_whitespace().join(" ")).filter(|text| !text.is_empty())
    };
    let containers = status
        .init_container_statuses
        .into_iter()
        .chain(status.container_statuses);
    let failure = containers.flatten().find_map(|container| {
        let state = container.state?;
        let has_crashed = state
            .waiting
            .as_ref()
            .is_some_and(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"));
        let ended = state.terminated.or(container
            .last_state
            .filter(|_| has_crashed)
            .and_then(|last| last.terminated));
        if let Some(ended) = ended.filter(|ended| ended.exit_code != 0) {
            // The message is the end of the log, whose last line has the cause.
            let message = ended
                .message
                .and_then(|log| log.lines().last().map(str::to_owned));
            return join(
                Some(format!("exits with status {}", ended.exit_code)),
                message,
            );
        }
        let waiting = state.waiting.filter(|waiting| waiting.message.is_some())?;
        join(waiting.reason, waiting.message)
    });
    let mut conditions = status.conditions.into_iter().flatten();
    let unscheduled = conditions
        .find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    failure
        .or_else(|| join(status.reason, status.message))
        .or_else(|| join(None, unscheduled?.message))
        .unwrap_or_else(|| "starting".to_owned())
}

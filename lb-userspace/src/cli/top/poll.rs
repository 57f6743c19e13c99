//! Polls the agent over the control socket for `naru top`.

use std::{
    net::IpAddr,
    path::Path,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use lb_api::{
    ElectionReport, Reply, Request,
    client::{self, ClientError},
};
use lb_observe::dashboard::{AgentSample, Dashboard, Timestamped, UNEXPECTED_REPLY};

use crate::cli::output::escape_controls_in_strings;

/// Minimum idle time between samples, as a multiple of the time that the last sample took. It
/// limits `naru top` to a tenth of the agent's time, even with tens of thousands of services.
const IDLE_TO_SAMPLING_TIME_RATIO: u32 = 9;

/// A message from the polling thread to the UI.
pub(super) enum PollUpdate {
    /// The dashboard with a new sample of the status and the counters.
    Sample(Arc<Dashboard>),
    /// The election result for the selected VIP.
    Election(ElectionReport),
    /// A request to the agent failed. Contains the error message.
    Failed(String),
}

/// Fetches the agent's status, services and backends, and replaces `latest` with their dashboard.
///
/// # Errors
/// Fails if the agent does not reply, or sends an unexpected reply.
pub(super) fn fetch_dashboard(
    run_dir: &Path,
    latest: &mut Option<Arc<Dashboard>>,
) -> Result<Arc<Dashboard>, ClientError> {
    let [status, services, backends] =
        AgentSample::REQUESTS.map(|request| send_request_and_timestamp_reply(run_dir, &request));
    let sample = AgentSample::from_replies([status?, services?, backends?]);
    let dashboard = Dashboard::new(sample.map_err(ClientError::Failed)?, latest.as_deref());
    Ok(Arc::clone(latest.insert(Arc::new(dashboard))))
}

/// Returns the time of the next sample, after one that began at `start` and has just ended.
pub(super) fn schedule_next_sample(start: Instant, interval: Duration) -> Instant {
    start + interval.max(start.elapsed() * (IDLE_TO_SAMPLING_TIME_RATIO + 1))
}

fn send_request_and_timestamp_reply(
    run_dir: &Path,
    request: &Request,
) -> Result<Timestamped<Reply>, ClientError> {
    let reply = Timestamped::now(client::send_request(run_dir, request)?);
    let value = escape_controls_in_strings(&reply.value);
    let value = value.map_err(|error| ClientError::Failed(error.to_string()))?;
    Ok(Timestamped { value, ..reply })
}

/// Fetches a sample in every `interval`, and the election result for the selected VIP as soon as
/// the selection changes. Returns when the UI closes its channels.
pub(super) fn poll_agent(
    run_dir: &Path,
    mut latest: Option<Arc<Dashboard>>,
    interval: Duration,
    selected_vips: &Receiver<Option<IpAddr>>,
    updates: &Sender<PollUpdate>,
) {
    let mut next_sample_at = Instant::now() + interval;
    let mut vip = None;
    loop {
        let sample = match selected_vips
            .recv_timeout(next_sample_at.saturating_duration_since(Instant::now()))
        {
            Ok(ip) => {
                vip = ip;
                None
            }
            Err(RecvTimeoutError::Timeout) => {
                let start = Instant::now();
                let sample = fetch_dashboard(run_dir, &mut latest).map(PollUpdate::Sample);
                next_sample_at = schedule_next_sample(start, interval);
                Some(sample)
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let election = vip.into_iter().map(|ip| fetch_election(run_dir, ip));
        for update in sample.into_iter().chain(election) {
            let update = update.unwrap_or_else(|error| PollUpdate::Failed(error.to_string()));
            if updates.send(update).is_err() {
                return;
            }
        }
    }
}

fn fetch_election(run_dir: &Path, ip: IpAddr) -> Result<PollUpdate, ClientError> {
    let request = Request::Owner { ip, nodes: None };
    match send_request_and_timestamp_reply(run_dir, &request)?.value {
        Reply::Owner(report) => Ok(PollUpdate::Election(report)),
        _ => Err(ClientError::Failed(UNEXPECTED_REPLY.to_owned())),
    }
}

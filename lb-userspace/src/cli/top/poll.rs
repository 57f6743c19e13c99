//! Asking the agent, once and again and again.

use std::{
    net::IpAddr,
    path::Path,
    sync::mpsc::{Receiver, RecvTimeoutError, Sender},
    time::{Duration, Instant},
};

use crate::{
    control::{
        Owner, Reply, Request,
        client::{self, ClientError},
    },
    observe::dashboard::{STRANGE, Sample, Timed},
};

/// How much longer than its answers took an agent is left alone, so that a terminal takes
/// no more than a tenth of one that has tens of thousands of services.
const REST: u32 = 9;

/// What becomes of asking.
pub(super) enum News {
    /// The agent answered.
    Sample(Box<Sample>),
    /// What it says of the address that was asked for.
    Owner(Owner),
    /// It did not answer, and why.
    Silence(String),
}

/// Asks for everything.
///
/// # Errors
/// Where no agent answers, or says something else.
pub(super) fn take(run_dir: &Path) -> Result<Sample, ClientError> {
    let [status, services, backends] = Sample::REQUESTS.map(|it| ask(run_dir, &it));
    Sample::read([status?, services?, backends?]).map_err(ClientError::Failed)
}

fn ask(run_dir: &Path, request: &Request) -> Result<Timed<Reply>, ClientError> {
    Ok(Timed::now(client::call(run_dir, request)?))
}

/// Asks in every interval, and right away of an address that is `wanted`, until nobody
/// wants anything any more.
pub(super) fn watch(
    run_dir: &Path,
    interval: Duration,
    wanted: &Receiver<Option<IpAddr>>,
    news: &Sender<News>,
) {
    let mut next = Instant::now() + interval;
    let mut vip = None;
    loop {
        let sample = match wanted.recv_timeout(next.saturating_duration_since(Instant::now())) {
            Ok(ip) => {
                vip = ip;
                None
            }
            Err(RecvTimeoutError::Timeout) => {
                let begun = Instant::now();
                let sample = take(run_dir).map(|it| News::Sample(Box::new(it)));
                next = begun + interval.max(begun.elapsed() * (REST + 1));
                Some(sample)
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let owner = vip.into_iter().map(|ip| owner(run_dir, ip));
        for told in sample.into_iter().chain(owner) {
            let told = told.unwrap_or_else(|error| News::Silence(error.to_string()));
            if news.send(told).is_err() {
                return;
            }
        }
    }
}

fn owner(run_dir: &Path, ip: IpAddr) -> Result<News, ClientError> {
    let request = Request::Owner { ip, nodes: None };
    match ask(run_dir, &request)?.is {
        Reply::Owner(it) => Ok(News::Owner(it)),
        _ => Err(ClientError::Failed(STRANGE.to_owned())),
    }
}

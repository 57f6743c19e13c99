//! An HTTP client that sends periodic requests on many keep-alive connections and records their
//! latency.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use naru_lab::NetNs;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::{Builder, Runtime},
    task::JoinHandle,
    time::{MissedTickBehavior, interval_at, timeout},
};

/// Interval between two requests on one connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for establishing one connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which an unanswered request counts as lost. It is long because TCP doubles its
/// retransmission timeout on each attempt and the flood can keep the machine busy for 30 s; a late
/// response is slow, not lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
/// Maximum length of an HTTP response, in bytes.
const MAX_RESPONSE_LEN: usize = 4096;

/// A set of keep-alive connections that send HTTP requests until they are stopped.
pub(super) struct KeepAliveClients {
    runtime: Runtime,
    stop_requested: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<ConnectionResult>>,
}

/// The request latencies and final state of one connection.
#[derive(Debug)]
pub(super) struct ConnectionResult {
    /// The send time and latency of each answered request.
    pub(super) latencies: Vec<(Instant, Duration)>,
    /// The client's local address and port.
    pub(super) local_addr: SocketAddr,
    /// The error that ended the connection, or `None` if it ran until it was stopped.
    pub(super) error: Option<String>,
}

// === impl KeepAliveClients ===

impl KeepAliveClients {
    /// Opens `count` connections to an HTTP service, and starts sending requests once all are
    /// established.
    pub(super) fn start(client: &NetNs, to: SocketAddr, count: usize) -> Result<Self> {
        let open = |_| -> io::Result<(TcpStream, SocketAddr)> {
            let stream = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let local_addr = stream.local_addr()?;
            Ok((stream, local_addr))
        };
        let opened = client.run_inside(|| (0..count).map(open).collect::<io::Result<Vec<_>>>())?;
        let opened = opened.with_context(|| format!("opening {count} connections to {to}"))?;
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        let stop_requested = Arc::<AtomicBool>::default();
        let start = tokio::time::Instant::now();
        let tasks = opened
            .into_iter()
            .enumerate()
            .map(|(number, (stream, local_addr))| {
                // Stagger the connections' requests evenly over one interval.
                let first_request_at =
                    start + REQUEST_INTERVAL.mul_f64(number as f64 / count as f64);
                let stop_requested = Arc::clone(&stop_requested);
                runtime.spawn(async move {
                    let mut latencies = Vec::new();
                    let outcome = send_requests_until_stopped(
                        stream,
                        first_request_at,
                        &mut latencies,
                        &stop_requested,
                    )
                    .await;
                    ConnectionResult {
                        latencies,
                        local_addr,
                        error: outcome.err().map(|error| error.to_string()),
                    }
                })
            });
        Ok(Self {
            tasks: tasks.collect(),
            runtime,
            stop_requested,
        })
    }

    /// Stops all connections after their outstanding requests complete. Returns the result of each
    /// connection.
    pub(super) fn stop(self) -> Result<Vec<ConnectionResult>> {
        self.stop_requested.store(true, Ordering::Release);
        let results = self
            .tasks
            .into_iter()
            .map(|task| self.runtime.block_on(task));
        Ok(results.collect::<Result<_, _>>()?)
    }
}

async fn send_requests_until_stopped(
    stream: TcpStream,
    first_request_at: tokio::time::Instant,
    latencies: &mut Vec<(Instant, Duration)>,
    stop_requested: &AtomicBool,
) -> Result<()> {
    let mut stream = tokio::net::TcpStream::from_std(stream)?;
    let mut ticks = interval_at(first_request_at, REQUEST_INTERVAL);
    // After a late request, wait a full interval instead of sending a burst to catch up.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut buffer = Vec::with_capacity(MAX_RESPONSE_LEN);
    while !stop_requested.load(Ordering::Acquire) {
        ticks.tick().await;
        let sent = Instant::now();
        stream.write_all(REQUEST).await?;
        buffer.clear();
        while !is_complete_response(&buffer) {
            let read = timeout(RESPONSE_TIMEOUT, stream.read_buf(&mut buffer)).await;
            match read.context("response timed out")?? {
                0 => bail!("closed by the pod"),
                _ if buffer.len() > MAX_RESPONSE_LEN => bail!("the response is too long"),
                _ => {}
            }
        }
        latencies.push((sent, sent.elapsed()));
    }
    Ok(())
}

/// Returns whether an HTTP response has its headers and all `Content-Length` bytes of its body.
fn is_complete_response(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response);
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        let is_content_length = name.eq_ignore_ascii_case("content-length");
        is_content_length.then(|| value.trim().parse::<usize>().ok())?
    });
    length.is_some_and(|length| body.len() >= length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_http_response_is_complete_only_after_the_last_body_byte() {
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nweb\n";
        assert!(is_complete_response(response));
        assert!((0..response.len()).all(|end| !is_complete_response(&response[..end])));
    }
}

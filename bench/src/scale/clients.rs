//! The real clients during a SYN flood: established connections that send periodic requests, and
//! new connections at a fixed rate.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Builder,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use crate::lan::parse_response_length;

/// Interval between two requests on one established connection.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two new connections.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which an unanswered request or a new connection counts as failed. It allows for three
/// retransmissions of a SYN.
const TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";

/// The outcome of every connection.
pub(super) struct ClientResults {
    /// The latencies of each established connection's requests, or the error that broke it.
    pub(super) established: Vec<Result<Vec<Duration>>>,
    /// The time from the start of each new connection to the end of its first answer.
    pub(super) new: Vec<Result<Duration>>,
}

/// Opens `count` connections from the calling thread's network namespace, one after the other.
pub(super) fn open_connections(to: SocketAddr, count: u16) -> Result<Vec<std::net::TcpStream>> {
    let streams = (0..count).map(|_| std::net::TcpStream::connect_timeout(&to, TIMEOUT));
    let streams: Result<_, _> = streams.collect();
    streams.with_context(|| format!("opening {count} connections to {to}"))
}

/// Uses the `established` connections and opens new ones for `duration`, in the calling thread.
pub(super) fn run_clients(
    to: SocketAddr,
    established: Vec<std::net::TcpStream>,
    duration: Duration,
) -> Result<ClientResults> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (start, count) = (Instant::now(), established.len() as u32);
        let (mut established_tasks, mut new_tasks) = (JoinSet::new(), JoinSet::new());
        for (number, stream) in (0..).zip(established) {
            // Stagger the connections' requests evenly over one interval.
            let first = start + REQUEST_INTERVAL * number / count;
            established_tasks.spawn(send_periodic_requests(stream, first, start + duration));
        }
        for number in 0..duration.div_duration_f64(CONNECTION_INTERVAL) as u32 {
            new_tasks.spawn(time_new_connection(
                to,
                start + CONNECTION_INTERVAL * number,
            ));
        }
        Ok(ClientResults {
            established: established_tasks.join_all().await,
            new: new_tasks.join_all().await,
        })
    })
}

/// Sends a request in each interval from `due` on. The last one is the first that is due after
/// `end`, so that it shows a connection that broke at the last moment.
async fn send_periodic_requests(
    stream: std::net::TcpStream,
    mut due: Instant,
    end: Instant,
) -> Result<Vec<Duration>> {
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream)?;
    let mut latencies = Vec::new();
    while due < end + REQUEST_INTERVAL {
        sleep_until(due).await;
        timeout(TIMEOUT, send_request(&mut stream)).await??;
        latencies.push(due.elapsed());
        due += REQUEST_INTERVAL;
    }
    Ok(latencies)
}

async fn time_new_connection(to: SocketAddr, due: Instant) -> Result<Duration> {
    sleep_until(due).await;
    let exchange = async { send_request(&mut TcpStream::connect(to).await?).await };
    timeout(TIMEOUT, exchange).await??;
    Ok(due.elapsed())
}

async fn send_request(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(REQUEST).await?;
    let mut response = Vec::with_capacity(512);
    while parse_response_length(&response).is_none_or(|length| response.len() < length) {
        let count = stream.read_buf(&mut response).await?;
        ensure!(count > 0, "closed by the pod");
    }
    Ok(())
}

//! Long-lived HTTP connections, on each of which a pod sends one line every 100 ms.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::background::{BackgroundTask, TaskState};
use crate::client::DEFAULT_TIMEOUT;
use crate::error::{Error, Result};
use crate::netns::NetNs;
use crate::wait::retry_until_ok;

/// Timeout of each `poll` call in milliseconds. Bounds the delay in noticing a stop request.
const POLL_TIMEOUT_MS: u16 = 50;
/// Prefix of the response header line that names the pod.
const POD_HEADER: &str = "x-pod: ";

/// A background task that keeps connections open and tracks their state until it is stopped or
/// dropped.
pub type LongLivedConnections = BackgroundTask<Vec<ConnectionStatus>>;

/// The current state of one long-lived connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionStatus {
    /// The client's address and port.
    pub client_addr: SocketAddr,
    /// The name of the pod that serves the connection. Empty until the pod has responded.
    pub pod: String,
    /// The number of bytes received so far.
    pub bytes_received: u64,
    /// The time at which data was last received.
    pub last_received_at: Instant,
    /// The reason why the connection closed, or `None` while it is open.
    pub close_reason: Option<String>,
}

impl LongLivedConnections {
    /// Opens `count` streaming HTTP connections to `server`, and waits until a pod has responded on
    /// each.
    pub fn open(namespace: &NetNs, server: SocketAddr, count: usize) -> Result<Self> {
        let context = format!("{count} connections to {server}");
        let opened = namespace.run_inside(|| {
            (0..count)
                .map(|_| open_stream(server))
                .collect::<io::Result<_>>()
        });
        let opened: Vec<_> = opened?.map_err(Error::io(&context))?;
        let (streams, statuses): (Vec<TcpStream>, Vec<ConnectionStatus>) =
            opened.into_iter().unzip();
        let io_error = Error::io(context.clone());
        let task = Self::spawn(namespace, statuses, |shared| {
            read_until_stopped(streams, shared).map_err(io_error)
        });
        retry_until_ok(DEFAULT_TIMEOUT, || {
            let connections = task.snapshot();
            let unanswered = connections
                .iter()
                .filter(|connection| connection.pod.is_empty())
                .count();
            match unanswered {
                0 => Ok(()),
                _ => Err(Error::new(
                    &context,
                    format!("{unanswered} were not answered"),
                )),
            }
        })?;
        Ok(task)
    }
}

impl ConnectionStatus {
    /// Returns whether the connection is open and has received data within `max_idle`.
    pub fn is_alive(&self, max_idle: Duration) -> bool {
        self.close_reason.is_none() && self.last_received_at.elapsed() < max_idle
    }
}

fn open_stream(server: SocketAddr) -> io::Result<(TcpStream, ConnectionStatus)> {
    let mut stream = TcpStream::connect_timeout(&server, DEFAULT_TIMEOUT)?;
    stream.write_all(b"GET /stream HTTP/1.1\r\nHost: lab\r\n\r\n")?;
    stream.set_nonblocking(true)?;
    let connection = ConnectionStatus {
        client_addr: stream.local_addr()?,
        pod: String::new(),
        bytes_received: 0,
        last_received_at: Instant::now(),
        close_reason: None,
    };
    Ok((stream, connection))
}

fn read_until_stopped(
    mut streams: Vec<TcpStream>,
    shared: &TaskState<Vec<ConnectionStatus>>,
) -> io::Result<()> {
    let mut headers = vec![String::new(); streams.len()];
    while !shared.is_stop_requested() {
        for index in poll_readable(&streams, shared)? {
            let close_reason =
                drain_stream(&mut streams[index], &mut headers[index], index, shared);
            shared.lock_results()[index].close_reason = close_reason;
        }
    }
    Ok(())
}

/// Polls the open connections and returns the indices of the readable ones.
fn poll_readable(
    streams: &[TcpStream],
    shared: &TaskState<Vec<ConnectionStatus>>,
) -> io::Result<Vec<usize>> {
    let mut open: Vec<usize> = (0..streams.len()).collect();
    open.retain(|index| shared.lock_results()[*index].close_reason.is_none());
    let poll_fd = |index: &usize| PollFd::new(streams[*index].as_fd(), PollFlags::POLLIN);
    let mut polled: Vec<PollFd<'_>> = open.iter().map(poll_fd).collect();
    poll(&mut polled, PollTimeout::from(POLL_TIMEOUT_MS))?;
    let ready = open.iter().zip(&polled);
    let ready = ready.filter(|(_, fd)| fd.any().unwrap_or(false));
    Ok(ready.map(|(index, _)| *index).collect())
}

/// Reads all available data from a connection and updates its status. Returns the reason if the
/// connection has closed.
fn drain_stream(
    stream: &mut TcpStream,
    header: &mut String,
    index: usize,
    shared: &TaskState<Vec<ConnectionStatus>>,
) -> Option<String> {
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return Some("closed by the pod".to_owned()),
            Ok(length) => {
                let connection = &mut shared.lock_results()[index];
                connection.bytes_received += length as u64;
                connection.last_received_at = Instant::now();
                if connection.pod.is_empty() {
                    header.push_str(&String::from_utf8_lossy(&buffer[..length]));
                    connection.pod = parse_pod_header(header).unwrap_or_default().to_owned();
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Err(error) => return Some(error.to_string()),
        }
    }
}

/// Extracts the pod name from the response headers, or returns `None` until the `x-pod` line is
/// complete.
fn parse_pod_header(header: &str) -> Option<&str> {
    let (_, rest) = header.split_once(POD_HEADER)?;
    rest.split_once("\r\n").map(|(pod, _)| pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_name_is_parsed_from_a_response_only_once_its_header_line_is_complete() {
        let header = "HTTP/1.1 200 OK\r\nx-pod: web-1\r\n\r\n";
        assert_eq!(parse_pod_header(header), Some("web-1"));
        assert_eq!(parse_pod_header(&header[..27]), None);
        assert_eq!(parse_pod_header(""), None);
    }
}

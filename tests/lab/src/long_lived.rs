//! Connections that stay open, each with a line of its pod every 100 ms.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::background::{Background, Shared};
use crate::client::TIMEOUT;
use crate::error::{Error, Result};
use crate::netns::NetNs;
use crate::wait::until;

/// How often the state of all is looked at, where nothing comes, in ms.
const ROUND: u16 = 50;
/// The field of an answer that names the pod.
const POD: &str = "x-pod: ";

/// Many connections that stay open until this is dropped.
pub type HeldOpen = Background<Vec<Connection>>;

/// A connection as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The client's end.
    pub from: SocketAddr,
    /// The pod that serves it; empty until it has answered.
    pub pod: String,
    /// How many bytes have come.
    pub bytes: u64,
    /// When the last ones came.
    pub last: Instant,
    /// Why it is over, where it is.
    pub ended: Option<String>,
}

impl HeldOpen {
    /// Opens so many to a service over HTTP; returns when a pod has answered on each.
    pub fn open(namespace: &NetNs, to: SocketAddr, count: usize) -> Result<Self> {
        let what = format!("{count} connections to {to}");
        let opened = namespace.enter(|| (0..count).map(|_| open(to)).collect::<io::Result<_>>());
        let opened: Vec<_> = opened?.map_err(Error::io(&what))?;
        let (streams, known): (Vec<TcpStream>, Vec<Connection>) = opened.into_iter().unzip();
        let failed = Error::io(what.clone());
        let held = Self::run(namespace, known, |shared| {
            follow(streams, shared).map_err(failed)
        });
        until(TIMEOUT, || {
            let connections = held.so_far();
            let silent = connections.iter().filter(|it| it.pod.is_empty()).count();
            match silent {
                0 => Ok(()),
                _ => Err(Error::new(&what, format!("{silent} were not answered"))),
            }
        })?;
        Ok(held)
    }
}

impl Connection {
    /// Whether it goes on: bytes came within so long, and nobody has ended it.
    pub fn is_alive(&self, within: Duration) -> bool {
        self.ended.is_none() && self.last.elapsed() < within
    }
}

fn open(to: SocketAddr) -> io::Result<(TcpStream, Connection)> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.write_all(b"GET /stream HTTP/1.1\r\nHost: lab\r\n\r\n")?;
    stream.set_nonblocking(true)?;
    let connection = Connection {
        from: stream.local_addr()?,
        pod: String::new(),
        bytes: 0,
        last: Instant::now(),
        ended: None,
    };
    Ok((stream, connection))
}

fn follow(mut streams: Vec<TcpStream>, shared: &Shared<Vec<Connection>>) -> io::Result<()> {
    let mut heads = vec![String::new(); streams.len()];
    while !shared.is_stopped() {
        for index in readable(&streams, shared)? {
            let end = take(&mut streams[index], &mut heads[index], index, shared);
            shared.lock()[index].ended = end;
        }
    }
    Ok(())
}

/// Those that have something to say, of those that have not ended.
fn readable(streams: &[TcpStream], shared: &Shared<Vec<Connection>>) -> io::Result<Vec<usize>> {
    let mut open: Vec<usize> = (0..streams.len()).collect();
    open.retain(|index| shared.lock()[*index].ended.is_none());
    let of = |index: &usize| PollFd::new(streams[*index].as_fd(), PollFlags::POLLIN);
    let mut polled: Vec<PollFd<'_>> = open.iter().map(of).collect();
    poll(&mut polled, PollTimeout::from(ROUND))?;
    let ready = open.iter().zip(&polled);
    let ready = ready.filter(|(_, it)| it.any().unwrap_or(false));
    Ok(ready.map(|(index, _)| *index).collect())
}

/// Reads a connection empty; gives why it is over, where it is.
fn take(
    stream: &mut TcpStream,
    head: &mut String,
    index: usize,
    shared: &Shared<Vec<Connection>>,
) -> Option<String> {
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return Some("closed by the pod".to_owned()),
            Ok(length) => {
                let connection = &mut shared.lock()[index];
                connection.bytes += length as u64;
                connection.last = Instant::now();
                if connection.pod.is_empty() {
                    head.push_str(&String::from_utf8_lossy(&buffer[..length]));
                    connection.pod = pod_of(head).unwrap_or_default().to_owned();
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Err(error) => return Some(error.to_string()),
        }
    }
}

/// The pod that names itself in the head of an answer, once that line is whole.
fn pod_of(head: &str) -> Option<&str> {
    let (_, rest) = head.split_once(POD)?;
    rest.split_once("\r\n").map(|(pod, _)| pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_is_read_from_a_whole_line_only() {
        let head = "HTTP/1.1 200 OK\r\nx-pod: web-1\r\n\r\n";
        assert_eq!(pod_of(head), Some("web-1"));
        assert_eq!(pod_of(&head[..27]), None);
        assert_eq!(pod_of(""), None);
    }
}

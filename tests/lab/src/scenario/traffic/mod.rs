//! The clients and servers of a scenario. Each is a process, so that it can be in a node's cgroup
//! and can be killed.
//!
//! A TCP client sends one line with the name of its kind of traffic. The server answers with a
//! [`Greeting`], and then plays its part of that traffic. A UDP datagram gets a greeting too.

mod client;
mod server;

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

pub use self::{client::run_client, server::run_server};
use super::Value;

/// The time after which a short request is given up. A client has then retransmitted its SYN twice.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(3500);
/// The time for which a connection of [`Value::BusyThenIdle`] is busy.
pub const BUSY_TIME: Duration = Duration::from_secs(2);
/// The DSCP of the clients' packets. It tells them from Naru's own, also behind NAT.
pub const CLIENT_DSCP: u8 = 8;
/// The size of one write of bulk data.
const CHUNK_LEN: usize = 32 * 1024;
/// The time between two writes of bulk data. Larger rates would only starve the agents.
const CHUNK_INTERVAL: Duration = Duration::from_millis(50);

/// The phases that follow the first one, in which clients send only short requests.
#[derive(Clone, Copy, Debug)]
pub enum Phase {
    /// The clients open their long connections and flows.
    Streams,
    /// Each long connection and flow proves that it works, and ends.
    Finish,
}

/// A server's first answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The name of the backend.
    pub backend: String,
    /// The source address that the backend sees.
    pub peer: SocketAddr,
}

/// One line of a client's log. All times are those of [`now`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Record {
    /// A short request has ended.
    Request(Request),
    /// A long connection or flow has opened or changed. The last record with its `id` counts.
    Stream(Stream),
}

/// A short TCP connection, or a UDP query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// [`Value::Tcp`] or [`Value::Udp`].
    pub protocol: Value,
    /// The number of earlier requests of this client and protocol.
    pub number: usize,
    /// The time of the first packet.
    pub started_at: Duration,
    /// The time of the answer or the error.
    pub ended_at: Duration,
    /// The client's own address and the answer, or the error.
    pub result: Result<(SocketAddr, Greeting), String>,
}

/// A long connection or flow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stream {
    /// A number that is unique for the client.
    pub id: usize,
    /// The kind of traffic.
    pub traffic: Value,
    /// The time of the first packet.
    pub opened_at: Duration,
    /// The client's own address.
    pub local: SocketAddr,
    /// The first answer.
    pub greeting: Greeting,
    /// The start and the end of the longest time without an answer that was due.
    pub longest_pause: Option<(Duration, Duration)>,
    /// The time at which a UDP flow first got an answer from another backend, and its name.
    pub moved: Option<(Duration, String)>,
    /// The time at which the stream ended, and its error if it did not end as planned.
    pub end: Option<(Duration, Option<String>)>,
}

/// Returns the wall-clock time, which all processes and the agents' logs share.
pub fn now() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default()
}

/// Returns the bytes of one write of bulk data.
fn build_chunk() -> Vec<u8> {
    (0..=250).cycle().take(CHUNK_LEN).collect()
}

// === impl Phase ===

impl Phase {
    /// Returns the file whose presence in the lab's directory says that the phase has begun.
    pub(super) fn marker_path(self, dir: &Path) -> PathBuf {
        dir.join(format!("phase-{self:?}"))
    }

    fn has_begun(self, dir: &Path) -> bool {
        self.marker_path(dir).exists()
    }

    fn wait(self, dir: &Path) {
        while !self.has_begun(dir) {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

// === impl Greeting ===

impl fmt::Display for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} sees {}", self.backend, self.peer)
    }
}

impl FromStr for Greeting {
    type Err = std::io::Error;

    fn from_str(line: &str) -> Result<Self, Self::Err> {
        let parsed = line
            .trim_end()
            .split_once(" sees ")
            .and_then(|(name, peer)| {
                let (backend, peer) = (name.to_owned(), peer.parse().ok()?);
                Some(Self { backend, peer })
            });
        parsed.ok_or_else(|| std::io::Error::other(format!("the greeting is {line:?}")))
    }
}

//! What the keeper of a lab is asked, and how: a line of JSON each way.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Error};
use naru_lab::KubeProxy;
use serde::{Deserialize, Serialize};

use super::lab_info::Record;

/// What the keeper does.
#[derive(Clone, Debug, clap::Subcommand, Serialize, Deserialize)]
pub(super) enum Request {
    /// Unplug a machine's cable
    Cut {
        /// The machine
        node: String,
    },
    /// Plug a machine's cable in again
    Heal {
        /// The machine
        node: String,
    },
    /// Cut a node's power: its agent and pods stop without notice
    Off {
        /// The node
        node: String,
    },
    /// Turn a node on again
    On {
        /// The node
        node: String,
    },
    /// Start kube-proxy in a cluster, change its mode, or remove it with its rules
    KubeProxy {
        /// The mode
        #[arg(value_enum)]
        mode: KubeProxy,
    },
    /// Show the machines, their state, and which node owns each address
    Status,
    /// Remove the lab
    Down,
}

/// What came of it, to show; or why it was not done.
pub(super) type Reply = Result<String, String>;

/// Asks the keeper of a lab.
pub(super) fn keeper(record: &Record, request: &Request) -> anyhow::Result<String> {
    let socket = record.socket.display();
    let mut stream = UnixStream::connect(&record.socket)
        .with_context(|| format!("the keeper of lab {} at {socket}", record.name))?;
    writeln!(stream, "{}", serde_json::to_string(request)?)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let reply: Reply = serde_json::from_str(&line)
        .with_context(|| format!("the keeper of lab {} ended without an answer", record.name))?;
    reply.map_err(Error::msg)
}

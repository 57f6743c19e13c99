//! The protocol of the lab daemon: one line of JSON for the request, and one for the reply.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Error};
use naru_lab::KubeProxyMode;
use serde::{Deserialize, Serialize};

use super::lab_info::LabInfo;

/// A request to the lab daemon. Each variant is also a `lab` subcommand.
#[derive(Clone, Debug, clap::Subcommand, Serialize, Deserialize)]
pub(super) enum Request {
    /// Unplug a machine's cable
    Cut {
        /// The name of the node or client
        node: String,
    },
    /// Plug a machine's cable in again
    Heal {
        /// The name of the node or client
        node: String,
    },
    /// Cut a node's power: its agent and pods stop without notice
    Off {
        /// The name of the node
        node: String,
    },
    /// Turn a node on again
    On {
        /// The name of the node
        node: String,
    },
    /// Start kube-proxy in a cluster, change its mode, or remove it with its rules
    KubeProxy {
        /// The proxy mode, or none to remove kube-proxy
        #[arg(value_enum)]
        mode: KubeProxyMode,
    },
    /// Run the event of a scenario, and revert it
    Event {
        /// The time for which a single fault lasts
        #[arg(default_value_t = 10)]
        seconds: u64,
    },
    /// Show the machines, their state, and which node owns each address
    Status,
    /// Remove the lab
    Down,
}

/// The daemon's reply: the text to print on success, or an error message.
pub(super) type Reply = Result<String, String>;

/// Sends a request to a lab's daemon and returns the reply text.
pub(super) fn send_request(info: &LabInfo, request: &Request) -> anyhow::Result<String> {
    let socket = info.socket.display();
    let mut stream = UnixStream::connect(&info.socket)
        .with_context(|| format!("connecting to the daemon of lab {} at {socket}", info.name))?;
    writeln!(stream, "{}", serde_json::to_string(request)?)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let reply: Reply = serde_json::from_str(&line)
        .with_context(|| format!("the daemon of lab {} exited without replying", info.name))?;
    reply.map_err(Error::msg)
}

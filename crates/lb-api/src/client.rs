//! The client side of the control socket, used by the CLI.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use lb_model::escape_control_characters;

use super::{Reply, Request, SOCKET_FILE, server};

/// Default time to wait for the agent's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// An error from a request to the agent over the control socket.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No agent is listening on the control socket.
    #[error(
        "no naru agent answers at {path}: start one with `naru agent …`, or name its directory with \
         --state-dir or --run-dir"
    )]
    NotRunning {
        /// The path of the control socket.
        path: PathBuf,
    },
    /// The caller is not root and may not open the control socket.
    #[error("{path}: permission denied; only root may use the control socket, so use sudo")]
    PermissionDenied {
        /// The path of the control socket.
        path: PathBuf,
    },
    /// The agent is running but did not reply within the timeout.
    #[error(
        "the naru agent (pid {pid}) has not answered within {timeout:?}: resume it with `kill \
         -CONT {pid}` if it was stopped, or restart it"
    )]
    TimedOut {
        /// The agent's process ID, read from its lock file.
        pid: String,
        /// The timeout that expired.
        timeout: Duration,
    },
    /// The connection failed, or the reply could not be parsed.
    #[error("talking to the agent at {path}: {source}")]
    Io {
        /// The path of the control socket.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The agent replied with this error message.
    #[error("{0}")]
    Failed(String),
}

/// Sends a request to the agent whose socket is in `run_dir`, and returns the reply. A
/// `Reply::Failed` is returned as an error.
pub fn send_request(run_dir: &Path, request: &Request) -> Result<Reply, ClientError> {
    send_request_with_timeout(REPLY_TIMEOUT, run_dir, request)
}

/// Sends a request to the agent whose socket is in `run_dir`, and waits at most `timeout` for the
/// reply.
pub fn send_request_with_timeout(
    timeout: Duration,
    run_dir: &Path,
    request: &Request,
) -> Result<Reply, ClientError> {
    let path = run_dir.join(SOCKET_FILE);
    let (sender, receiver) = mpsc::channel();
    let path_and_request = (path.clone(), request.clone());
    // Use a thread, because connect() can also block and has no timeout of its own.
    thread::spawn(move || {
        sender
            .send(round_trip(&path_and_request.0, &path_and_request.1))
            .is_ok()
    });
    let Ok(result) = receiver.recv_timeout(timeout) else {
        let pid = server::read_agent_pid(run_dir);
        return Err(ClientError::TimedOut { pid, timeout });
    };
    match result {
        Ok(Reply::Failed(reason)) => Err(ClientError::Failed(
            escape_control_characters(&reason).into_owned(),
        )),
        Ok(reply) => Ok(reply),
        Err(source) => Err(match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                ClientError::NotRunning { path }
            }
            io::ErrorKind::PermissionDenied => ClientError::PermissionDenied { path },
            _ => ClientError::Io { path, source },
        }),
    }
}

fn round_trip(path: &Path, request: &Request) -> io::Result<Reply> {
    let mut stream = UnixStream::connect(path)?;
    // Make sure that this thread ends even if the caller has stopped waiting.
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    read_reply(stream)
}

/// Reads and parses one reply from the agent.
pub fn read_reply(stream: impl Read) -> io::Result<Reply> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

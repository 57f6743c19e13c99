//! The runner, which starts programs outside the agent's unit, and both ends of its Unix socket.
//!
//! A connection carries one request and one reply, each a line of JSON. Closing it earlier kills the program, which is how the agent's
//! timeouts and its exit take effect. Only the runner's own user, root, may connect. The runner is restarted with the agent, so
//! both are of one version.

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::{fs::PermissionsExt, net},
    path::Path,
    time::Duration,
};

use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    task::spawn_blocking,
    time::sleep,
};

use super::{
    Job, Outcome, Program, Readiness, Restriction,
    process::{self, Leftovers},
};

/// The runner's systemd unit.
pub(super) const UNIT: &str = "naru-programs.service";
/// The time after which an inspection fails, for example because the program is on a file server that hangs.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failure to accept a connection, which is usually a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A request, which the agent sends from references.
#[derive(Serialize, Deserialize)]
enum Request<J = Job, P = Program> {
    Run(J),
    Inspect(P),
}

#[derive(Serialize, Deserialize)]
pub(super) enum RunReply {
    Ran(Result<Outcome, String>),
    /// Another account could gain root's rights through the program, or those of any user.
    Declined(Restriction),
}

/// Creates the runner's socket, in place of one that an earlier runner has left.
pub fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves requests for ever. The programs that still run are killed when the runtime ends.
pub async fn serve(listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(async {
                match answer_request(stream).await {
                    // The agent has stopped waiting.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                    Err(error) => tracing::warn!("a request has failed: {error}"),
                    Ok(()) => {}
                }
            })),
            Err(error) => {
                tracing::warn!("a connection cannot be accepted: {error}");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn answer_request(stream: UnixStream) -> io::Result<()> {
    let peer = stream.peer_cred()?.uid();
    if peer != geteuid().as_raw() {
        return Err(io::Error::other(format!("user {peer} may run no program")));
    }
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    if stream.read_line(&mut line).await? == 0 {
        return Ok(());
    }
    let reply = match serde_json::from_str::<Request>(&line)? {
        Request::Inspect(program) => encode_line(&inspect(program).await?)?,
        Request::Run(job) => tokio::select! {
            reply = run_or_decline_job(&job) => encode_line(&reply?)?,
            _closed = stream.read_u8() => return Ok(()),
        },
    };
    stream.write_all(&reply).await
}

/// Inspects on another thread, so that a file server that hangs delays no other program.
async fn inspect(program: Program) -> io::Result<Readiness> {
    Ok(spawn_blocking(move || program.inspect()).await?)
}

async fn run_or_decline_job(job: &Job) -> io::Result<RunReply> {
    Ok(match inspect(job.program.clone()).await? {
        Readiness::Ready | Readiness::Replaceable(_) => {
            RunReply::Ran(process::run_job(job, Leftovers::Keep).await)
        }
        Readiness::Restricted(fault) | Readiness::Refused(fault) => RunReply::Declined(fault),
        Readiness::Unrunnable(fault) => RunReply::Ran(Err(fault)),
    })
}

pub(super) async fn request_run(socket: &Path, job: &Job) -> io::Result<RunReply> {
    let mut stream = UnixStream::connect(socket).await?;
    stream
        .write_all(&encode_line(&Request::<_, ()>::Run(job))?)
        .await?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).await?;
    decode_reply(&reply)
}

pub(super) fn request_inspection(socket: &Path, program: &Program) -> io::Result<Readiness> {
    let mut stream = net::UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(INSPECTION_TIMEOUT))?;
    stream.write_all(&encode_line(&Request::<(), _>::Inspect(program))?)?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    decode_reply(&reply)
}

fn encode_line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

fn decode_reply<T: serde::de::DeserializeOwned>(reply: &[u8]) -> io::Result<T> {
    match reply {
        [] => Err(io::Error::other("it has closed the connection")),
        _ => Ok(serde_json::from_slice(reply)?),
    }
}

//! The server side of the control socket, run by the agent.

use std::{
    fs::{self, DirBuilder, OpenOptions, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use nix::fcntl::{Flock, FlockArg};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::UnixListener,
    sync::{Semaphore, mpsc, oneshot},
    time::timeout,
};

use super::{MAX_REQUEST_BYTES, Reply, Request, SOCKET_FILE};

/// Name of the lock file in the run directory. It contains the process ID of the lock holder.
const LOCK_FILE: &str = "agent.lock";
/// Maximum number of clients served concurrently. Further clients wait.
pub const MAX_CLIENTS: usize = 16;
/// Timeout for reading a client's request, and again for writing the reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A request, with the channel on which to send its reply.
pub type PendingRequest = (Request, oneshot::Sender<Reply>);

/// An error from locking the run directory or opening the control socket.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Another agent holds the lock on the run directory.
    #[error(
        "a naru agent (pid {pid}) runs with the directory {dir}; stop it first, or use another \
         --state-dir and --pin-dir"
    )]
    AlreadyRunning {
        /// The locked run directory.
        dir: PathBuf,
        /// The other agent's process ID, read from the lock file.
        pid: String,
    },
    /// The run directory, the lock file or the socket cannot be created.
    #[error("{path}: {source}")]
    File {
        /// The path that could not be created.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Reads the agent's process ID from the lock file in `run_dir`. Returns an empty string if there
/// is none.
pub(super) fn read_agent_pid(run_dir: &Path) -> String {
    let pid = fs::read_to_string(run_dir.join(LOCK_FILE)).unwrap_or_default();
    pid.trim().to_owned()
}

/// An exclusive lock on the run directory, which ensures that only one agent uses it.
pub struct RunDirLock {
    path: PathBuf,
    _lock: Flock<fs::File>,
}

impl RunDirLock {
    /// Creates the run directory, accessible only to root, and locks it.
    pub fn lock(path: &Path) -> Result<Self, ControlError> {
        let file_error = |path: &Path| {
            let path = path.to_path_buf();
            move |source| ControlError::File { path, source }
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(file_error(path))?;
        let lock_path = path.join(LOCK_FILE);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock_path)
            .map_err(file_error(&lock_path))?;
        let mut lock_file = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
            ControlError::AlreadyRunning {
                dir: path.to_path_buf(),
                pid: read_agent_pid(path),
            }
        })?;
        // The PID only goes into messages. With --state-dir, its file is on a disk that may be full.
        let emptied = lock_file.set_len(0);
        if let Err(error) = emptied.and_then(|()| writeln!(lock_file, "{}", std::process::id())) {
            tracing::warn!("{}: {error}", lock_path.display());
        }
        Ok(Self {
            path: path.to_path_buf(),
            _lock: lock_file,
        })
    }

    /// Binds the control socket and spawns a task that forwards its requests to `requests`.
    pub fn serve_control_socket(
        &self,
        requests: mpsc::Sender<PendingRequest>,
    ) -> Result<(), ControlError> {
        let path = self.path.join(SOCKET_FILE);
        let file_error = |source| ControlError::File {
            path: path.clone(),
            source,
        };
        // This process holds the lock, so an existing socket was left by an agent that has exited.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(file_error(error)),
            _ => {}
        }
        let listener = UnixListener::bind(&path).map_err(file_error)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600)).map_err(file_error)?;
        tokio::spawn(accept_clients(listener, requests));
        Ok(())
    }
}

impl Drop for RunDirLock {
    fn drop(&mut self) {
        // Best effort: the next agent replaces a leftover socket.
        let _ = fs::remove_file(self.path.join(SOCKET_FILE));
    }
}

async fn accept_clients(listener: UnixListener, requests: mpsc::Sender<PendingRequest>) {
    let permits = Arc::new(Semaphore::new(MAX_CLIENTS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let requests = requests.clone();
                tokio::spawn(async move {
                    let (read, write) = stream.into_split();
                    if let Err(error) = serve_client(read, write, requests).await {
                        tracing::debug!("control socket: {error}");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("control socket: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves one client: reads its request, forwards it to the agent's main loop, and writes the
/// reply.
pub async fn serve_client(
    read: impl AsyncRead + Unpin,
    mut write: impl AsyncWrite + Unpin,
    requests: mpsc::Sender<PendingRequest>,
) -> io::Result<()> {
    let mut line = String::new();
    timeout(
        CLIENT_TIMEOUT,
        BufReader::new(read.take(MAX_REQUEST_BYTES)).read_line(&mut line),
    )
    .await??;
    let reply = match serde_json::from_str(&line) {
        Ok(request) => dispatch_request(request, &requests).await,
        Err(error) => Reply::Failed(format!("the request cannot be parsed: {error}")),
    };
    let mut bytes = serde_json::to_vec(&reply)?;
    bytes.push(b'\n');
    timeout(CLIENT_TIMEOUT, write.write_all(&bytes)).await??;
    Ok(())
}

/// Sends a request to the agent's main loop and waits for the reply. Also used by in-process
/// clients.
pub async fn dispatch_request(request: Request, requests: &mpsc::Sender<PendingRequest>) -> Reply {
    let (sender, reply) = oneshot::channel();
    if requests.send((request, sender)).await.is_err() {
        return Reply::Failed("the agent is stopping".into());
    }
    reply
        .await
        .unwrap_or_else(|_| Reply::Failed("the agent is stopping".into()))
}

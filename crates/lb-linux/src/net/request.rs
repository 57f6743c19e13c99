//! An rtnetlink connection that repeats a request after a timeout.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{Stream, TryStreamExt};
use rtnetlink::Handle;
use tokio::{task::JoinHandle, time::timeout};

use super::error::{NetError, Result};

/// The timeout of each attempt at a request. The kernel replies within microseconds unless the host
/// is overloaded, but the library drops replies that it cannot parse, which would leave the request
/// waiting forever.
const ATTEMPT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6)];

/// A connection to rtnetlink, whose socket is replaced after a timeout.
pub(super) struct RetryingConnection {
    socket: Mutex<Arc<SocketTask>>,
    /// Serializes dump requests. The kernel allows one dump at a time per socket, and fails a
    /// second one with EBUSY.
    dump_lock: tokio::sync::Mutex<()>,
}

/// The task that owns a netlink socket. Dropping this value closes the socket.
struct SocketTask {
    handle: Handle,
    task: JoinHandle<()>,
}

impl SocketTask {
    fn spawn() -> Result<Arc<Self>> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetError::Socket)?;
        let task = tokio::spawn(connection);
        Ok(Arc::new(Self { handle, task }))
    }
}

impl Drop for SocketTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RetryingConnection {
    pub(super) fn open() -> Result<Self> {
        Ok(Self {
            socket: Mutex::new(SocketTask::spawn()?),
            dump_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Runs the dump that `start_dump` begins, and collects its messages.
    pub(super) async fn dump<T, S: Stream<Item = Result<T, rtnetlink::Error>>>(
        &self,
        description: &str,
        start_dump: impl Fn(Handle) -> S,
    ) -> Result<Vec<T>> {
        let _dump_guard = self.dump_lock.lock().await;
        self.request(description, |handle| start_dump(handle).try_collect())
            .await
    }

    /// Runs the request that `send` begins, which must be safe to repeat.
    pub(super) async fn request<T, F: Future<Output = Result<T, rtnetlink::Error>>>(
        &self,
        description: &str,
        send: impl Fn(Handle) -> F,
    ) -> Result<T> {
        let lock_socket = || self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        for attempt_timeout in ATTEMPT_TIMEOUTS {
            let socket = Arc::clone(&lock_socket());
            if let Ok(answer) = timeout(attempt_timeout, send(socket.handle.clone())).await {
                return answer.map_err(|source| NetError::Request {
                    description: description.to_owned(),
                    source,
                });
            }
            // An abandoned dump would block later dumps on the same socket, and the library would
            // log a warning for each of its late messages.
            *lock_socket() = SocketTask::spawn()?;
        }
        Err(NetError::Timeout {
            description: description.to_owned(),
            waited: ATTEMPT_TIMEOUTS.iter().sum(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_request_that_times_out_is_repeated_on_a_new_socket() {
        let connection = RetryingConnection::open().unwrap();
        let first_socket = Arc::downgrade(&connection.socket.lock().unwrap());
        let attempts = Cell::new(0);
        let answer = connection.request("a test", |_| async {
            if attempts.replace(attempts.get() + 1) == 0 {
                std::future::pending::<()>().await;
            }
            Ok(attempts.get())
        });
        assert_eq!(answer.await.unwrap(), 2);
        assert!(first_socket.upgrade().is_none(), "the old socket is open");
    }
}

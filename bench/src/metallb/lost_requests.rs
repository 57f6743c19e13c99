//! Counts the HTTP requests that fail while something happens to a backend.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    thread::{scope, sleep},
    time::Duration,
};

use anyhow::Result;
use naru_lab::{BackgroundTask, NetNs};

const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
/// The time that a client waits, which covers its first repeated SYN.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2500);
/// The time for which the load runs before and after the event.
const MARGIN: Duration = Duration::from_secs(3);

/// The failures among the requests of one event. Each request has its own connection.
#[derive(Clone, Copy, Default)]
pub(super) struct LostRequests {
    pub(super) sent: u64,
    pub(super) failed_connects: u64,
    /// The requests that got no answer on an established connection.
    pub(super) unanswered: u64,
}

impl LostRequests {
    /// Runs `event` while `client` sends requests to `frontend`.
    pub(super) fn count_during_event(
        client: &NetNs,
        frontend: SocketAddr,
        event: impl FnOnce() -> Result<()>,
    ) -> Result<Self> {
        let load = BackgroundTask::spawn(client, Self::default(), move |task| {
            // Each request has a thread, so that a waiting client does not lower the rate.
            scope(|scope| {
                while !task.is_stop_requested() {
                    task.lock_results().sent += 1;
                    scope.spawn(|| {
                        match TcpStream::connect_timeout(&frontend, CLIENT_TIMEOUT)
                            .map(send_request)
                        {
                            Ok(Ok(())) => {}
                            Ok(Err(_)) => task.lock_results().unanswered += 1,
                            Err(_) => task.lock_results().failed_connects += 1,
                        }
                    });
                    sleep(REQUEST_INTERVAL);
                }
            });
            Ok(())
        });
        sleep(MARGIN);
        event()?;
        sleep(MARGIN);
        Ok(load.stop()?)
    }
}

fn send_request(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
    match stream.read_to_end(&mut Vec::new())? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

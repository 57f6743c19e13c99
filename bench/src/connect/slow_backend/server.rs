//! A backend with a fixed number of workers. Further connections wait in its accept queue.
//!
//! A request says how long it takes, so that all candidates get the same work. The workers sleep for
//! that time, and so do not compete for the machine's cores.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::AsRawFd,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use naru_lab::NetNs;
use nix::sys::socket::{Backlog, Shutdown, listen, shutdown};

/// Number of requests that a backend serves at a time.
const WORKERS: usize = 8;
/// Time after which a connection attempt or a read fails.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A running backend. Dropping it ends its workers.
pub(super) struct Server {
    listener: Arc<TcpListener>,
}

impl Server {
    pub(super) fn start(namespace: &NetNs, address: SocketAddr, is_slow: bool) -> Result<Self> {
        let listener = namespace.run_inside(|| TcpListener::bind(address))?;
        let listener = Arc::new(listener.with_context(|| format!("listening on {address}"))?);
        // An overflow of the default backlog would add SYN retransmissions to the latency.
        listen(&*listener, Backlog::MAXCONN)?;
        for _ in 0..WORKERS {
            let listener = Arc::clone(&listener);
            thread::spawn(move || {
                while let Ok((stream, _)) = listener.accept() {
                    if let Err(error) = serve_request(stream, is_slow) {
                        eprintln!("naru-bench: backend {address}: {error}");
                    }
                }
            });
        }
        Ok(Self { listener })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The shutdown makes `accept` fail in all workers.
        if let Err(error) = shutdown(self.listener.as_raw_fd(), Shutdown::Both) {
            eprintln!("naru-bench: stopping a backend: {error}");
        }
    }
}

/// Reads a service time in microseconds and a slowdown, waits, and answers whether this backend is
/// the slow one.
fn serve_request(mut stream: TcpStream, is_slow: bool) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut request = [0; 5];
    stream.read_exact(&mut request)?;
    let [micros @ .., slowdown] = request;
    let factor = if is_slow { slowdown } else { 1 };
    thread::sleep(Duration::from_micros(u32::from_be_bytes(micros).into()) * factor.into());
    stream.write_all(&[is_slow.into()])
}

/// Sends one request on a new connection, and waits until the backend has closed it. Returns whether
/// the slow backend answered.
pub(super) fn send_request(
    target: SocketAddr,
    service_time: Duration,
    slowdown: u8,
) -> Result<bool> {
    let micros = u32::try_from(service_time.as_micros())?.to_be_bytes();
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&micros[..], &[slowdown]].concat())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    ensure!(
        response.len() == 1,
        "the connection ended without a response"
    );
    Ok(response == [1])
}
